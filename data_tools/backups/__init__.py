"""Writes, checks and restores backups. ``cluster.restoring`` defines their files, and ``remote_place`` reaches object stores.

``writing`` makes one run. ``writing`` decides whether the system may continue the place, and ``copying`` copies the logs in
rounds, each up to a ``copying``. ``copying`` reads a log from its stores, and ``copying`` selects the pieces to copy again.
``destination`` adds the new state, ``destination`` selects the earlier ones that stay, and ``writing`` tells the system.

``checking`` verifies a backup. ``restore`` reads one state, and ``repeating`` repeats the erasures that later states know.
"""
