"""Run two real gateways under the simulated faults, and compare each response with a simple model of its session."""

import asyncio
import itertools
from functools import partial
from typing import Any

from planting import first_detection

from asgi import AsgiRequest, producer
from real_shells.seeded_run import FAULTS_END_S, PATIENCE_S, SystemRun, play
from real_shells.system import PORT, TOKEN, System
from real_shells.world import BEGIN_S, Process
from trilogue.actors.index.disk_index import DiskIndex
from trilogue.actors.protocol import ids
from trilogue.actors.protocol.format.records import NO_PROPERTIES
from trilogue.actors.protocol.sequencing import mutations, sequencer
from trilogue.actors.session import mutation_requests as session_mutations
from trilogue.actors.session.readers import Readers
from trilogue.client import Client, Limits
from trilogue.client.direct import mutation_requests
from trilogue.cluster.files import SUPERVISOR
from trilogue.cluster.gateway import Gateway
from unread import numbers_of

PATIENT = Limits(http_answer_ms=60_000, positions_messages_max=3, credit_bytes_max=65_536, subscribe_sessions_max=1)


class WithoutPrograms(System):
    async def _run_program(self, name: str) -> None:
        await asyncio.Event().wait()


class GatewaySystemRun(SystemRun):
    """Three users each have a private session, and compete for a fourth one."""

    SYSTEM = WithoutPrograms

    def play(self) -> list[str]:
        self._found: list[str] = []
        user = Process(self.world, "user", lambda _: None, self.system.network).create_task(self._use())
        self.inject_faults()
        self.world.run(4 * PATIENCE_S, until=lambda: user.done() or bool(self._found))
        return [*self.world.problems, *(self._found[:1] or (user.result() if user.done() else ["stuck: no answer"]))]

    async def _use(self) -> list[str]:
        client = partial(Client, address=f"{SUPERVISOR}:{PORT}", token=TOKEN, connect_timeout_s=100)
        self._gateways = [Gateway(client=client, limits=PATIENT) for _ in range(2)]
        for gateway in self._gateways:
            await gateway.open()
        await self._ask("PUT", "stream/race")
        follower = self._ask("GET", "stream/race?offset=-1&live=sse")
        won, _ = await asyncio.gather(asyncio.gather(*(self._race() for _ in "abc")), asyncio.gather(*map(self._own, "abc")))
        await self._ask("POST", "stream/race", stream_closed="true")
        self._expect("the race", (await follower).values, [*range(sum(won))])
        return []

    def _ask(self, *request: Any, **headers: object) -> AsgiRequest:
        self.world.covered["requests"] += 1
        return AsgiRequest(self.world.rng.choice(self._gateways), *request, **headers)

    def _expect(self, what: str, found: Any, wanted: Any) -> None:
        if found != wanted:
            self._found.append(f"{what}: {found} instead of {wanted}")

    async def _should_continue(self) -> bool:
        await asyncio.sleep(self.world.rng.uniform(0, 0.2))
        return self.world.now < BEGIN_S + FAULTS_END_S + 1 and not self._found

    async def _race(self) -> int:
        won, offset = 0, "0" * 16
        while await self._should_continue():
            answer = await self._ask("POST", "stream/race", int(offset), if_match=offset)
            won, offset = won + (answer.status == 204), answer.headers["stream-next-offset"]
        return won

    async def _own(self, name: str) -> None:
        rng, path, texts = self.world.rng, f"stream/{name}", itertools.count()
        state, values, head, position, epoch, sent = "missing", dict[int, Any](), 0, 0, 0, list[int]()

        async def ask(status: int, *request: Any, **headers: object) -> AsgiRequest:
            answer = await self._ask(*request, member=name, **headers)
            self._expect(f"{request} {headers} when it is {state}", answer.status, status)
            return answer

        while await self._should_continue():
            what, text, seq = rng.choice("ppppaarrexxucd"), next(texts), rng.choice([*values] or [head + 1])
            if state == "missing":
                await ask(404, "POST", path, text)
                await ask(201, "PUT", path)
                state, values, epoch, sent = "open", {}, 0, []
            elif what in "pae" and state == "closed":
                await ask(409, "POST", path, text, **producer(len(sent), epoch))
            elif what in "pae":
                epoch, sent = (epoch + 2, []) if what == "e" else (epoch, sent)
                await (
                    ask(204, "POST", path, text) if what == "a" else ask(200, "POST", path, text, **producer(len(sent), epoch))
                )
                head, sent = head + 1, sent + [text] * (what != "a")
                values[head] = text
            elif what == "r" and sent:
                await ask(204, "POST", path, sent[k := rng.randrange(len(sent))], **producer(k, epoch))
                await ask(403 if epoch else 409, "POST", path, text, **producer(len(sent) + 1, max(epoch - 1, 0)))
            elif what == "x" and seq in values and (state == "open" or text % 2 == 0):
                await (
                    ask(204, "PUT", f"message/{name}/{seq}", text) if text % 2 else ask(204, "DELETE", f"message/{name}/{seq}")
                )
                values.update({seq: text}) if text % 2 else values.pop(seq)
            elif what == "u":
                seq, reader = rng.randint(0, head), f"reader-of-{name}"
                position = max(position, seq)
                await self._ask("POST", "read", {name: seq}, member=reader)
                counts = numbers_of((await self._ask("GET", "unread-counts", member=reader)).json)
                self._expect("unread", counts, {name: sum(one > position for one in values)})
            elif what in "cd":
                await (ask(204, "POST", path, stream_closed="true") if what == "c" else ask(204, "DELETE", path))
                state = "closed" if what == "c" else "missing"
            if state != "missing":
                self._expect(name, (await ask(200, "GET", path)).body, str([*values.values()]).replace(" ", "").encode())


class LostResponsesRun(GatewaySystemRun):
    """The only faults are frequent resets of the gateways' connections. The usual faults rarely lose a response."""

    def inject_faults(self) -> None:
        for k in range(10, 160):
            for name in self.system.sessions:
                self.world.after(k * FAULTS_END_S / 160, self.system.network.reset, "user", name)
        self.world.run(FAULTS_END_S)


LOST_RESPONSE_BUG = "a lost response causes a duplicate"

GATEWAY_BUGS = {
    "the index's file has no properties": (DiskIndex, "properties", lambda *_: NO_PROPERTIES),
    "the index's file has no edits": (DiskIndex, "edits_below", lambda *_: []),
    "If-Match is ignored": (
        sequencer,
        "decide",
        lambda mutation, *more: mutations.decide(mutation._replace(if_head=-1), *more),
    ),
    "numbers outlive a deletion": (
        mutation_requests,
        "producer_id_of",
        lambda name, producer, _: ids.producer_id_of(name, producer, 0),
    ),
    LOST_RESPONSE_BUG: (session_mutations, "resolve_duplicate", lambda _, duplicate, __: duplicate),
    "readers are not notified of revisions": (Readers, "changed", lambda *_: None),
}
KNOWN_SEEDS = {"the index's file has no properties": 1, "the index's file has no edits": 1, LOST_RESPONSE_BUG: 1}
"""The seeds that detected these bugs last time, which are tried first. Seed 0 detected the others."""


def first_anomaly_with(bug: str) -> str:
    """Plant the bug and try seeded runs. Return the first anomaly, or an empty string if there is none."""
    kind = LostResponsesRun if bug == LOST_RESPONSE_BUG else GatewaySystemRun
    seeds = dict.fromkeys((KNOWN_SEEDS.get(bug, 0), *range(60)))
    outcomes = (play(seed, patches=[GATEWAY_BUGS[bug]], kind=kind) for seed in seeds)
    return first_detection(anomaly for outcome in outcomes for anomaly in outcome.anomalies)
