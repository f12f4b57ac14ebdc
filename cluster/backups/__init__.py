"""Backups: their files, and how they are written, checked and restored.

``manifest`` defines the files, ``places`` and ``remote_place`` read and write them, and ``pieces`` checks their frames.

``writing`` copies the logs in rounds, each up to a ``cut``. ``log_source`` reads a log from its stores, ``planning`` selects
the pieces to copy again, ``destination`` replaces the previous backup, and ``last_backup`` tells the system.

``checking`` verifies a backup. ``restore`` reads one, and ``restoring`` builds a store from it.
"""
