"""A store's *journal*: its on-disk log, which holds the frames of all partitions in arrival order.

``journal`` appends and reads, ``scan`` replays the log at startup, and ``medium`` is the interface of the storage backends.
"""
