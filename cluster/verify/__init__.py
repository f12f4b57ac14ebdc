"""Checks stored data against the guarantees, and repairs it."""
