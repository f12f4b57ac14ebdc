"""Senders, HTTP producers and readers that keep running through divisions. They record all that ``checker`` needs."""

import asyncio
from collections import Counter
from collections.abc import Callable
from random import Random

from dividing.checker import Message, anomalies_of
from trilogue.client import Client, Unavailable

SESSIONS = [*(f"talk-{k}" for k in range(11)), "talk-" + "long " * 40]
PATTERN = "talk-*"
RETRY_S = 0.05


def _seen(message) -> Message:
    return message.session, message.seq, message.body.decode()


class Traffic:
    """Call the `keep_…` methods concurrently while `is_wanted` is true, and then `anomalies`."""

    def __init__(self, client: Client, dice: Random, is_wanted: Callable[[], bool], pause_s: float) -> None:
        self._client, self._dice, self._is_wanted, self._pause_s = client, dice, is_wanted, pause_s
        self.acked: list[Message] = []
        self._read: dict[str, list[Message]] = {"pattern": [], "subscription": []}
        self._cursors: list[tuple[int, str]] = []  # (the number of messages before it, a cursor of the pattern reader)
        self._readers = [asyncio.ensure_future(self._follow()), asyncio.ensure_future(self._subscribe())]

    async def keep_sending(self, writer: str) -> None:
        """Post bursts, so that frames have several sessions, and messages are in flight at the switch."""
        counts, dice = Counter(), self._dice
        while self._is_wanted():
            burst = []
            for session in dice.choices(SESSIONS, k=dice.randint(1, 12)):
                body = f"{writer} {counts[session]}"
                counts[session] += 1
                burst.append((session, body, self._client.post(session, body.encode())))
            self.acked += [(session, (await ack).seq, body) for session, body, ack in burst]
            await asyncio.sleep(dice.uniform(0, self._pause_s))

    async def keep_producing(self, writer: str, url: Callable[[], str], bearer: dict[str, str]) -> None:
        """Send numbered requests to a gateway, and repeat each until it succeeds. They go to a session of their own."""
        import httpx

        session, number = f"talk-{writer}", 0
        async with httpx.AsyncClient(timeout=30, headers={"content-type": "text/plain", **bearer}) as http:

            async def insist(method: str, **request) -> None:
                while True:
                    try:
                        status = (await http.request(method, f"{url()}/v1/stream/{session}", **request)).status_code
                    except httpx.TransportError:
                        status = 503
                    if status < 300:
                        return
                    assert status >= 500 or status == 429, status
                    await asyncio.sleep(RETRY_S)

            await insist("PUT")
            while self._is_wanted():
                headers = {"producer-id": writer, "producer-epoch": "0", "producer-seq": str(number)}
                await insist("POST", headers=headers, content=f"{writer} {number}")
                self.acked.append((session, number + 1, f"{writer} {number}"))
                number += 1
                await asyncio.sleep(self._dice.uniform(0, self._pause_s))

    async def _follow(self) -> None:
        """Read the pattern, and often continue from a cursor, which may lie inside a frame."""
        cursor, read = None, self._read["pattern"]
        while True:
            try:
                async with self._client.follow(PATTERN, cursor) as messages:
                    for _ in range(self._dice.randint(1, 60)):
                        read.append(_seen(await anext(messages)))
                        cursor = messages.cursor
                    self._cursors.append((len(read), cursor))
            except Unavailable:  # A subscription waits through outages only once it has started.
                await asyncio.sleep(RETRY_S)

    async def _subscribe(self) -> None:
        async with self._client.subscribe(dict.fromkeys(SESSIONS, 0)) as messages:
            async for message in messages:
                self._read["subscription"].append(_seen(message))

    async def anomalies(self, patience_s: float) -> list[str]:
        """Let the readers finish, resume two of the saved cursors, and check everything."""
        clock, read = asyncio.get_running_loop().time, self._read
        deadline, others = clock() + patience_s, [one for one in self.acked if one[0] not in SESSIONS]
        while min(len(read["pattern"]), len(read["subscription"]) + len(others)) < len(self.acked) and clock() < deadline:
            if any(reader.done() for reader in self._readers):
                break
            await asyncio.sleep(RETRY_S)
        for reader in self._readers:
            if not reader.cancel():
                reader.result()
        await asyncio.wait(self._readers)
        read["subscription"] += others
        for count, cursor in self._cursors[:1] + self._dice.sample(self._cursors, min(1, len(self._cursors))):
            async with self._client.follow(PATTERN, cursor, live=False) as messages:
                read[f"the cursor after {count}"] = read["pattern"][:count] + [_seen(one) async for one in messages]
        stored = []
        for session in sorted({*SESSIONS, *(session for session, _, _ in others)}):
            stored += [_seen(one) async for one in self._client.sync({session: 0})]
        return anomalies_of(self.acked, stored, read)
