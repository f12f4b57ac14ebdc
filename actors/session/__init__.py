"""The SessionActor, which is either the writer of one partition or a spare.

``actor`` is the process, and ``router`` passes each message to its handler. Once the actor has recovered a partition's log, it
builds the ``services``. They share one ``open_partition``, and each serves a few types of messages:

    submissions         SUBMIT, WRITE, GIVE_UP
    mutation_requests   RELAY, PLACE
    reads               HISTORY, NEWEST, HEADS, HOLDERS, TRIM
    readers             SUBSCRIBE, CREDIT, UNSUBSCRIBE
    list_and_seek       LIST, SEEK
    followers           FOLLOW
    worker_feed         FEED, DISMISS, BLOCKED
    call_results        AWAIT
    own_calls           OWN_CALL
    read_only_calls     QUERY, ANSWER, WITHDRAW

``open_partition`` decides when to write a frame, ``lookups`` loads uncached session state from stores, ``submissions`` reads
the originals of retries, ``retention`` deletes old messages, ``class_names`` knows which sessions are durable actors, and
``open_partition`` is the clock.
"""
