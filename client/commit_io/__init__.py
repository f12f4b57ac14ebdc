"""Reads and changes what workers have stored (``trilogue.commits``). All of it needs a connection, and none of it a worker."""
