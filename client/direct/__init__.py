"""Writes that bypass the outbox: conditional writes, batches, other mutations and read positions."""
