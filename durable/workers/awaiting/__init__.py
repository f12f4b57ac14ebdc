"""Waits for the calls that actors await, finds out whether those are stuck, and holds them back while they are stopped."""
