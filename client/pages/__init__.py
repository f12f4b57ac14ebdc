"""Turns the batches that readers get into messages or a table."""
