"""Encodes and validates the arguments and results of actors' methods."""
