"""Decides whether two values are equal, also where only a digest of one is kept."""
