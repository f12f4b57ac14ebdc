"""The benchmarks, one for each module."""
