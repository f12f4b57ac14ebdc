"""The benchmarks: load generation, the hardware baseline (the "floor"), verification, tables and plots.

They use only public interfaces: `trilogue.client`, `trilogue.cluster` and the output of `trilogue status`. Every rate is shown
together with the verification result of the same benchmark run.

A command (``cli``) calls the function of the same name in ``scenarios``. That function starts a system (``harness``) and runs a
load in a subprocess (``load``, ``scenarios.loads``). It measures the baseline before and after the load. It then checks the
messages that are read back, and returns what to print and plot (``output``).

Every load returns a `Report` (``load.driver``), and one checker (``load.checker``) compares the messages that are read back
with those that were sent. A load that has several client processes or workloads runs as a `Trial` (``harness.trial``). The
loads of ``load.callers`` work on any log system (``load.endpoint``).
"""
