"""Harnesses for tests with real processes: local systems, load generators, process kills and network faults."""
