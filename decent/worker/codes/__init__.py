"""The codes: the ways in which workers compress what they send.

Gossip and the default method send changes to the pieces of a model in integers. `decent.store`
does the arithmetic on the model's device, and these modules turn its results into messages:

    coder        their one interface: encodes and decodes a piece in any code, and chooses factors
    vectors      what a code has to decode to
    common       the model in integers, which stays the same at all workers that add the same
    dense        one or two bits for every value
    factors      a low-rank approximation of each matrix
    sparse       only the largest values. Small models, and those in float64, have no other code
    compressor   a user's own code
    tensors      finds the matrices in a piece

Pairs and means send chunks of floats:

    codecs       in lower precision, or only the largest; `quantizer` has their small integers
    mean_chunks  the chunks of a mean, also as differences to an earlier one
    grid         the same, as differences to a model in integers
"""
