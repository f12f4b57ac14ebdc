"""Brings back a system whose metadata quorum has lost its majority."""
