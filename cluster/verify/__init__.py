"""Checks stored data against the guarantees, and replaces lost frames."""
