"""Reads and writes what is too large for a message or a commit: arguments, results and states."""
