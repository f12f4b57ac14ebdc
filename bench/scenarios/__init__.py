"""The benchmarks. Each describes a `Scenario`, has the runner measure it, and chooses the figures to show."""
