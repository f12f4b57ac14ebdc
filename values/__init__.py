"""Stores states and step results with their types. ``codec`` is the entry point, and ``value_format`` has the layout."""
