"""A store: one copy of the data, served by its own process.

``actor`` is the process and handles writes. ``opening`` opens the journal. ``contents`` tracks which frames the journal holds,
and ``frame_positions`` tracks where they are. ``reader`` serves reads and maintains the indexes. ``scrubber`` detects damaged
frames, ``compactor`` frees the disk space of trimmed messages, which ``reclaimable`` counts, ``searches`` has the reader's
longer searches, and ``acceptor`` votes in the register.
"""
