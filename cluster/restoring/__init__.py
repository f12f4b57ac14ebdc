"""What a system's start needs of backups. ``data_tools.backups`` writes and checks them.

``manifest`` defines a backup's files, ``places`` reads and writes them, and ``pieces`` checks their frames. ``unpacking``
builds a store from one state, and ``first_start`` takes that store to the system's own disks or servers.
"""
