"""The journal of an unfinished event: its steps and awaited calls, and how a later attempt repeats them.

``loop_hooks`` shows a method's tasks and timers to `Branches`, which gives each an id that all attempts share. A step finds
its record by its name, and a call by its arguments (``matching``). ``premises`` parks a replay that differs.
``attempt`` and ``recorder`` add new outcomes to the ``journal``, and ``caught`` decides which failures count. ``replay_order``
hands the outcomes out, and ``stalls`` continues a replay whose next entry never comes. ``waits`` and ``stopping`` serve long
calls.

Only ``asyncio_internals`` reads asyncio's private state, and what it infers is frozen.
"""
