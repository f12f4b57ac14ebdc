"""Writes, checks and restores backups.

A backup's *place* (``places``) holds *snapshots* of one system. ``manifest`` defines their
files. ``writing`` makes one run: ``copying`` reads the logs, and ``destination`` adds the new snapshot and removes expired
ones. ``checking`` verifies a place. ``restore`` chooses a snapshot, ``repeating`` applies the erasures that later snapshots
know, and ``unpacking`` builds the data directory.
"""
