"""The caller's side of durable actors (docs/actors.md).

``references`` and ``methods`` are the public API, and ``one_way`` is its form inside a handler. ``interface`` describes an
actor class and encodes arguments. ``call_messages``, ``schedules`` and ``outcomes`` define the stored forms. ``caller`` does
the I/O.
"""
