"""Decides which frames a store accepts, and tracks which it holds."""
