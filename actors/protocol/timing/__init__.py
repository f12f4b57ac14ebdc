"""Retry delays, failure detection and the log's clock."""
