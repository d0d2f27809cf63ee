"""Draw previews during the training, and measure the trained networks."""
