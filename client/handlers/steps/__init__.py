"""A handler's steps: side effects whose results are recorded."""
