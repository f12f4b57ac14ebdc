"""A backup's files, and how they become a data directory. ``admin.backup`` writes them.

``manifest`` defines the files, ``places`` reads and writes them, ``pieces`` checks their frames, and ``restoring`` builds a
store from them.
"""
