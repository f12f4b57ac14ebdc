"""`trilogue backup` and `trilogue restore`. The package ``backups`` defines the files.

``writing`` copies the logs in rounds, ``log_source`` reads one from its stores, ``planning`` selects the pieces to copy again,
and ``destination`` replaces the previous backup. ``restore`` reads a backup, and ``verify.backup_files`` checks one.
"""
