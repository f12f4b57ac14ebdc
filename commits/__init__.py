"""The stored form of calls and of their results. Nothing here does I/O: ``client.commit_io`` reads and writes these forms."""
