"""Adapts to Ray's autoscaler, and to nodes that are added or drained."""
