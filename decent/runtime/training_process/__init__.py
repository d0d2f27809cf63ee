"""Connect a script's model to a real run: `Gossip`, and the code behind it in that process."""
