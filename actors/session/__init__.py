"""The SessionActor, which is either the writer of one partition or a spare.

``actor`` is the process, and ``router`` passes each message to its handler. Once the actor has recovered a partition's log, it
builds the ``services``. They share one ``open_partition``, and each serves a few types of messages, which `PartitionServices`
lists.

``open_partition`` decides when to write a frame, ``lookups`` loads uncached sessions and pages from the stores, ``retention``
deletes old messages, and ``class_names`` knows which sessions are durable actors.
"""
