"""The caller's side of durable actors (docs/guides/actors/classes.md).

``references`` and ``methods`` are the public API. ``one_way`` is the same API for use inside a handler. ``interface`` describes
an actor class and encodes arguments. ``calls.call_messages``, ``calls.schedules`` and ``calls.outcomes`` define the stored
forms. ``caller`` does the I/O.
"""
