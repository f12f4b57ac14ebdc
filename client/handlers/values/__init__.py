"""Stores Python values in states and step results with their types. ``codec`` is the entry point, ``value_format`` the layout."""
