"""Warns about attributes of a state that are not stored. ``state_watch`` is the entry point."""
