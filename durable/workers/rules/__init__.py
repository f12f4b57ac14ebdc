"""The pure rules of a worker: which handler to call next, and what to write. Nothing here does I/O or reads a clock.

``dispatcher`` has the rules for sessions, and ``partition_progress`` those for the feed, alarms and checkpoints. ``effects``
defines their inputs and outputs. ``scheduler`` decides which call runs next. The other modules each hold a group of rules.
"""
