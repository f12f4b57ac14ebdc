"""Finds a running system, reads its status, and asks it for changes."""
