"""Follow a script's DataLoaders, and load only this worker's samples. Begin with `passes`."""
