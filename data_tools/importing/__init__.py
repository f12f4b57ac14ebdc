"""`trilogue import` and `write_sessions`: load an export, files or a Ray dataset into a running system.

``job`` runs the steps. ``sources`` opens the input, and a reader for its format yields *records*. ``rows`` validates them,
``staging`` groups the rows by session, and ``loading`` stores what is missing. The export of another system is a *move* instead
(``moving``), which also keeps stored times, keys, grants and states.
"""
