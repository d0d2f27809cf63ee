"""Measurements that print medians and ratios against the alternative in the same run."""
