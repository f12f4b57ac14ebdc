"""Decides which committed messages go to which subscribers and workers."""
