"""The load generators of individual benchmarks. They run in subprocesses, so they import neither the harness nor the plots."""
