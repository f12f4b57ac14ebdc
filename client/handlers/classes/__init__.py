"""The worker's side of durable actors: a class becomes an ordinary handler whose state is an instance (docs/actors.md).

``definition`` inspects the class, ``runner`` turns events into method calls, and ``timers`` keeps the scheduled calls.
``read_only`` serves the calls that bypass the log, and ``permits`` applies the caps on concurrent calls.
"""
