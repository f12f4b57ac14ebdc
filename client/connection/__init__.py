"""Finds the system, and maintains the connections to its partitions."""
