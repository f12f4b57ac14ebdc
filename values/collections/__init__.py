"""`DurableList` and `DurableDict`: collections whose items stay encoded until a handler uses them.

This package does not import pydantic, which is slow to load.
"""
