"""A store's *journal*: its on-disk log, which holds the frames of all partitions in arrival order.

``journal`` appends and reads, ``control_records`` defines the records besides frames, ``scan`` replays the log at startup,
``summary`` and ``replay_batches`` speed up the replay, and ``compaction`` rewrites a segment without trimmed messages.
``medium`` is the storage backend interface; ``media`` implements it for files and Redis. ``identity`` identifies the store.
"""
