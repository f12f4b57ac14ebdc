"""Refuses changes to a state that would not be stored. ``state_watch`` is the entry point."""
