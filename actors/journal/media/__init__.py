"""The journal's storage backends: files and Redis. Each implements ``journal.medium.Medium``."""
