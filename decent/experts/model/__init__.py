"""The networks, their flows, and the ensemble that combines them."""
