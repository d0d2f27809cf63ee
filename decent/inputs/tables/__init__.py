"""Read tables as people and programs save them, and name what cannot be read as it was meant.

`rows` splits CSV and JSON Lines into rows. `named` streams the rows of a large table by the names
in its header: texts and captions. `grid` holds a table that may have no header: graphs, traces,
hosts and samples. `values` interprets single cells. What is odd about a table is collected in
`notes.Notes`; what makes it unreadable raises `notes.BadLine`.
"""
