"""The loads that belong to one benchmark. They run in subprocesses, so they import neither the harness nor the plots."""
