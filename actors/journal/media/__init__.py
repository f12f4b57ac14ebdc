"""The journal's storage backends: files, Redis and memory. Each implements ``journal.medium.Medium``."""
