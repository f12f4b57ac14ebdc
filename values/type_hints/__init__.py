"""Reads the type hints of users' functions, dataclasses and models, and reduces them to what the codec needs."""
