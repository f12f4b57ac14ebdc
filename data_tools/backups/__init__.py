"""Writes, checks and restores backups.

A backup's *place* (``places``) holds *states* of one system, which users know as snapshots. ``manifest`` defines their files.
``writing`` makes one run: ``copying`` reads the logs, and ``destination`` adds the new state and removes expired ones.
``checking`` verifies a place. ``restore`` chooses a state, ``repeating`` applies the erasures that later states know, and
``unpacking`` builds the data directory.
"""
