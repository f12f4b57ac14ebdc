"""Starts the systems to measure, and runs measurements on them."""
