"""`decent dev`: tools that test and measure decent itself."""
