"""The caller's side of durable actors (docs/guides/actors/classes.md).

``references`` and ``methods`` are the public API. ``one_way`` is the same API for use inside a handler. ``interface`` describes
an actor class and encodes arguments. ``caller`` does the I/O. ``commits.calls`` defines the stored forms.
"""
