"""Brings back a system whose metadata quorum has lost its majority, or whose stores have all lost a frame."""
