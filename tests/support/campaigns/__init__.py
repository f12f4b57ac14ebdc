"""Fault campaigns on real processes: the runner, and the faults that the workloads share."""
