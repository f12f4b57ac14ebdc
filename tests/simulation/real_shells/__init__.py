"""A deterministic simulation that runs the product's real processes in one thread, on a virtual clock, from one seed.

``world`` provides time and processes, ``network`` their connections, and ``system`` the actors, disks and client programs.
``seeded_run`` injects faults and checks the result. The sibling package ``simulated`` runs only the pure state machines;
``README.md`` in the parent folder explains why both exist.

One second on one core simulates about 10 s: 25,000 loop iterations, 7,000 deliveries and 2,500 acked messages. Python is the
bottleneck, and three quarters of the time is spent in the product's own code.
"""
