"""Keeps a worker's failed calls, and reports its failures. The decisions are in ``rules.endings``."""
