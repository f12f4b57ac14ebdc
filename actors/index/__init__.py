"""Maps each session's messages to their locations in a store's journal. The index is derived data and can be discarded.

Each run has an *entry*, and each idempotency key a hash (``entries``). They are appended in memory (``recent``), and later
sorted by session and written to disk as *bundles* (``disk_index``). ``partition`` answers from both, and ``manager`` decides
when to flush.
"""
