"""The benchmarks: load generation, the hardware baseline (the "floor"), verification, tables and plots.

They use only public interfaces: `trilogue.client`, `trilogue.cluster` and the output of `trilogue status`. Every rate is shown
together with the verification result of the same run.

A scenario is one function (``all``) with a command of the same name (``cli``). It starts a system (``system``), runs a
load in a subprocess (``driver``, ``fanout``) between two baseline measurements (``measure``), checks what is read back
(``checker``), and returns what to print and plot (``report``, ``plots``).

``chat`` and ``peers`` run the same workloads on any log (``endpoint``): a ``trial`` directs the client processes (``callers``,
``open_loop``), which check what they read back against their ``receipts``.
"""
