"""Stores values of states and steps with their types. ``codec`` is the entry point, and ``value_format`` has the layout."""
