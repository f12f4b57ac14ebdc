"""Writes a partition's log to its replicas, and takes a partition over."""
