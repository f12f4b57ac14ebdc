"""The benchmarks: one module for each, or for a closely related pair. Their load generators are in ``loads``."""
