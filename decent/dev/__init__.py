"""`decent dev`: tools that test decent itself."""
