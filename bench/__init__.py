"""The benchmarks: load generation, the hardware baseline (the "floor"), verification, tables and plots.

They use only public interfaces: `trilogue.client`, `trilogue.cluster` and the output of `trilogue status`. Every rate is shown
together with the verification result of the same benchmark run.

A command (``cli``) calls the function of the same name in ``scenarios``. That function starts a system (``harness``) and runs a
load in a subprocess (``load``, ``scenarios.loads``). It measures the baseline before and after the load. It then checks the
messages that are read back, and returns what to print and plot (``output``).

``scenarios.chat`` and ``peers`` run the same workloads on any log system (``load.endpoint``). ``harness.trial`` directs the
client processes (``load.callers``), which compare what they read back with what they sent (``load.receipts``).
"""
