"""Read tables as people and programs save them, and name what cannot be read as it was meant.

`delimited` reads CSV and TSV, and `json_lines` reads JSON Lines, both one row at a time. `values`
interprets single cells. What is odd about a table is collected in `notes.Notes`; what makes the
rest of it unreadable raises `notes.BadLine`.
"""
