"""What trilogue can do, measured: loads, the floor that no system beats, verification, tables and pictures.

The benchmarks use what a user has: `trilogue.client`, `trilogue.cluster`, and what `trilogue status` says. No rate is shown
without the verification of the same run beside it.

A scenario is one function (``scenarios``, ``sessions``, ``recipe``) with a command of the same name (``cli``). It starts a
system (``system``), has a load carried out in a process of its own (``load``, ``readers``) between two measurements of the
floor (``measure``), lets the ``judge`` compare what is read back, and says what to print and draw (``report``, ``plots``).

``chat`` and ``peers`` run the same workloads on any log (``endpoint``): a ``trial`` directs the client processes (``callers``,
``open_loop``), which check what they read back against their ``receipts``.
"""
