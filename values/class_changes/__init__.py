"""Finds the classes of stored values, and keeps those values readable when a class moves, changes or is missing."""
