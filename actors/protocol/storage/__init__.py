"""Decides which frames a store accepts, and tracks which frames it holds."""
