"""Traffic with many senders, short sessions, headers and keys, and the check that a pattern reader gets it as it was posted."""

import random
from collections import defaultdict
from itertools import count


class RealTraffic:
    """Posts to a few rooms with many senders, and to orders of a few events. All sessions begin with "traffic/"."""

    def __init__(self, seed):
        self.posted = defaultdict(list)  # Each session's (sender, body, headers).
        self._rng, self._numbers = random.Random(seed), count()
        self._open = [f"traffic/order-{next(self._numbers)}" for _ in range(100)]

    def post(self, client, messages):
        """Post so many messages with one call, and return its future."""
        rng, rows = self._rng, []
        for _ in range(messages):
            body = b"%d" % next(self._numbers)
            if rng.random() < 0.5:
                row = f"traffic/room-{rng.randrange(7)}", f"user-{rng.randrange(30)}", body, {}, None
            else:
                session = self._open[slot := rng.randrange(len(self._open))]
                row = (
                    session,
                    rng.choice(["shop", "bank"]),
                    body,
                    {"type": rng.choice("abc")},
                    rng.choice([None, body.decode()]),
                )
                if rng.random() < 0.2:
                    self._open[slot] = f"traffic/order-{next(self._numbers)}"
            rows.append(row)
            self.posted[row[0]].append(row[1:4])
        sessions, senders, bodies, headers, keys = zip(*rows, strict=True)
        return client.post_many([*zip(sessions, bodies, strict=True)], sender=senders, headers=headers, keys=keys)

    async def wrong_sessions(self, client):
        """Read all stored messages as tables, and return the sessions that differ from what was posted."""
        stored = defaultdict(list)
        async with client.follow("traffic/*", live=False) as reader:
            while True:
                try:
                    table = await reader.table()
                except StopAsyncIteration:
                    break
                for row in table.to_pylist():
                    stored[row["session"]].append((row["sender"], row["body"], dict(row["headers"])))
        return sorted(name for name in {*stored, *self.posted} if stored[name] != self.posted[name])
