"""Paces the work of one partition: its turns on the event loop, its sends, and its start after a crash."""
