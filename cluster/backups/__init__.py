"""Backups: their files, and how they are written, checked and restored.

``manifest`` defines the files, ``places`` and ``remote_place`` read and write them, and ``pieces`` checks their frames.

``writing`` makes one run. ``succession`` decides whether the system may continue the place, and ``copying`` copies the logs in
rounds, each up to a ``cut``. ``log_source`` reads a log from its stores, and ``planning`` selects the pieces to copy again.
``destination`` adds the new state, ``history`` selects the earlier ones that stay, and ``last_backup`` tells the system.

``checking`` verifies a backup. ``restore`` reads one state, ``restoring`` builds a store from it, and ``first_start`` takes
that store to the system's own disks or servers.
"""
