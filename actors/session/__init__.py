"""The SessionActor, which is either the writer of one partition or a spare.

``actor`` is the process, ``reads`` serves read requests, ``readers`` serves subscriptions, ``lookups`` loads uncached session
state from stores, ``mutation_requests`` serves mutations, ``retention`` deletes old messages, and ``log_time`` is the clock.
"""
