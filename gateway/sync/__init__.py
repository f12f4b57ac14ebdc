"""`GET /v1/sync`: one event stream with all rooms of a member (docs/guides/web/rooms.md#one-stream-for-each-member).

``hub`` owns what a gateway's streams share. ``subscriptions`` feeds each ``room`` and each member's positions (``rooms``),
``loading`` reads what a subscription does not deliver, and a ``stream`` passes the ``events`` to its ``output``.
``presence`` tells the system who has a stream.
"""
