"""Generates load, and verifies what was stored."""
