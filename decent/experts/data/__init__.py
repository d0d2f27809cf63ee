"""Read the training data: images, archives, data sets and arrays."""
