"""The benchmarks: one module for each, or for a closely related pair. Their own loads are in ``loads``."""
