"""Keeps each message until it is acked, in memory or in an SQLite file."""
