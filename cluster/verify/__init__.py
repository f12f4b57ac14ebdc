"""Checks stored data against the guarantees."""
