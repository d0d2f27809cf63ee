"""The global mean over all workers that are alive, along a tree.

Spanning trees of the living workers follow from the topology and the set of dead workers, so every
worker computes the same ones. First, each subtree reports that it has finished training. From then
on, each worker's contribution is fixed. The weighted means of subtrees travel up a tree while
results travel down, chunk by chunk.

Every worker is the root of one tree, and the chunks use the trees in turn. So each worker sends
about two models, and on a complete graph with n workers a link carries 2/n of a model each way.
With one tree, its root would send the model to all others. A ring all-reduce sends as much, but
over one link of each worker, and in 2(n − 1) steps that wait for each other.

The trees avoid edges whose round trips are far longer than a worker's others, so a chunk crosses
between two sites once in each direction. If sites differ only in bandwidth, that shows once chunks
have used these edges: after gossip, or after one whole mean.

A worker that learns of a death starts again on the tree without the dead worker. Sets of dead
workers only grow, and every message carries its sender's set. If a worker dies while the result is
handed out, workers that have the complete result keep it and say so; the others ask for that
result. So all living workers end with the same one.

Whole means (`schedule = "everyone"`) use such trees too, and no worker stops for them. The first
worker whose schedule asks for a mean tells the others, and all take part at once, however many
steps they have made. So a slow worker delays nobody.

The model is averaged in 16 parts, one after another, as in Streaming DiLoCo (Douillard et al.
2025). For each part, every worker contributes a copy of its current parameters. When the mean of
the part arrives, it adds the difference from that copy, so that steps made meanwhile are kept. With
`diloco`, the outer step is made then, from the common anchor towards the mean. Two parts are under
way at a time. So a part arrives soon after it was copied, even if the links need all the time
between two means for the whole model. A mean that arrives late costs accuracy.

A codec may round what is sent. Each worker then counts what it has really sent as its contribution,
so the sum over all workers stays the same. With the codec `int8`, values are sent in 16 bits. If a
mean is not done when the next one is due, workers send the difference to the latest mean of the
same part, in 8 bits. It is small, so little is lost. All workers have to know this mean, which a
checksum shows.

The final merge is sent as such differences too, so it takes as long as one mean. Workers end their
training at different times and then miss the means of the others. So each keeps the last mean that
no living worker has missed. The merge could be left out instead, with that mean as the result, but
the steps made since then would be lost, and these take as long as the merge.
"""
