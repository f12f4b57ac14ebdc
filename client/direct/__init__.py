"""Writes that bypass the outbox: conditional writes, mutations and read positions."""
