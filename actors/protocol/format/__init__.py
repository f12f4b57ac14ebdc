"""The byte formats of frames and wire messages."""
