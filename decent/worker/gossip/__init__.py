"""Gossip in one bit: neighbours send each other the signs of their changes, edge by edge."""
