"""The SessionActor, which is either the writer of one partition or a spare.

``actor`` is the process. Once that has recovered a partition's log, it builds the ``services``, which share one
``open_partition``. ``router`` passes each message to its service.
"""
