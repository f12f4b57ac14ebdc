"""Reads, writes, lists and follows sessions over HTTP."""
