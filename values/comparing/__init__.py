"""Decides whether two values are equal, also where only a fingerprint or a digest of one is kept."""
