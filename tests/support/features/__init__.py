"""Patterns, listings, times, batches, headers, retention rules and datasets together, in a simulation or on real processes.

``load`` uses them and records what happens, and ``checker`` compares that record with the guarantees.
"""
