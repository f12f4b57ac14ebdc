"""Bounds and frees the space of failed calls (``commits.failures``)."""
