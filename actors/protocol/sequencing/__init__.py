"""Assigns seqs, and stores each message exactly once."""
