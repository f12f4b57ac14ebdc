"""The program that `test_random_moves` moves: everything that its users do, and everything that they can read."""

import asyncio
import json
from dataclasses import dataclass, field
from functools import partial
from random import Random

from lifecycle_system import System

from asgi import AsgiRequest
from trilogue import App, Client, Context, TerminalError, TrilogueError, read_only
from trilogue.client import HistoryTrimmed, Prefix
from trilogue.cluster.gateway import Gateway

MEMBERS = ("ann", "bob", "cy")
ROOM_IDS = ("tea", "chess")
EXPIRING = "news"
ROOMS = (*(f"chat/{room}" for room in ROOM_IDS), "lobby", "quiet", EXPIRING)
SESSIONS = (*ROOMS, "digest", *(f"Room/{room}" for room in ROOM_IDS), *(f"Account/{who}" for who in MEMBERS))
TEXTS = ("hello", '"quoted"', "42", "1.50", "1,2", '{"a": 1}', "[]", "true", " 7 ", "zoë")
VALUES = ("hello", '"quoted"', 42, {"text": "hi"}, [[1, 2]], [1, 2])
WEIGHTS = {
    "send": 6, "post": 4, "replace": 3, "put": 3, "erase": 2, "trim": 3, "delete": 2, "create": 1, "close": 1, "mark_read": 3,
    "grant": 2, "retain": 1, "open": 2, "admit": 3, "drop": 1, "earn": 2, "give": 2, "write": 1, "schedule": 2, "forget": 1,
    "wait": 2,
}  # fmt: skip
club = App("club")


@club.actor
@dataclass
class Account:
    is_open: bool = False
    points: int = 0
    rooms: set[str] = field(default_factory=set)
    diary: dict[str, str] = field(default_factory=dict)

    def open(self) -> None:
        self.is_open = True

    def join(self, room: str) -> None:
        if not self.is_open:
            raise TerminalError("there is no such account")
        self.rooms.add(room)

    def earn(self, points: int) -> int:
        self.points += points
        return self.points

    def give(self, ctx: Context, to: str, points: int) -> None:
        self.points -= points
        ctx.actor(Account, to).earn.send(points)

    def write(self, first: int, count: int) -> int:
        self.diary.update({str(day): f"day {day} " * 40 for day in range(first, first + count)})
        return len(self.diary)

    @read_only
    def show(self) -> list:
        return [self.is_open, self.points, sorted(self.rooms), len(self.diary), sum(map(len, self.diary.values()))]


@club.actor
@dataclass
class Room:
    members: list[str] = field(default_factory=list)

    async def admit(self, ctx: Context, member: str) -> bool:
        try:
            await ctx.actor(Account, member).join(ctx.id)
        except TerminalError:
            return False
        self.members.append(member)
        ctx.grant(member, f"chat/{ctx.id}")
        return True

    def drop(self, ctx: Context, member: str) -> None:
        self.members = [one for one in self.members if one != member]
        ctx.revoke(member, f"chat/{ctx.id}")

    @read_only
    def show(self) -> list:
        return self.members


@club.on("chat/tea")
def digest(event, ctx) -> None:
    if event.timer:
        ctx.send("digest", b"%d so far" % ctx.state["count"])
    else:
        ctx.state["count"] = ctx.state.get("count", 0) + 1
        ctx.later(1_000, name="quiet")


def over_http(system: System, requests: list[tuple]) -> list[AsgiRequest]:
    """Send (member, method, path, body, headers) to a gateway, in order."""

    async def send() -> list[AsgiRequest]:
        gateway = Gateway(client=partial(Client, "test", address=system.test.address, token=system.test.token))
        await gateway.open()
        try:
            return [
                await AsgiRequest(gateway, method, path, body, member=member, **headers)
                for member, method, path, body, headers in requests
            ]
        finally:
            await gateway.close()

    return asyncio.run(send())


class User:
    """Takes one random step. With the same random state, it takes the same step in two systems that are equal."""

    def __init__(self, system: System, random: Random, calls: list[tuple[str, int]]) -> None:
        self.system, self.client, self.random, self.calls = system, system.client, random, calls
        self.room, self.member = random.choice(ROOMS), random.choice(MEMBERS)
        self.head = self.client.heads([self.room])[self.room]
        self.seq = random.randint(max(self.head - 3, min(self.head, 1)), self.head)
        self.account = self.client.actor(Account, self.member)

    def step(self, kinds: list[str]) -> tuple:
        [kind] = self.random.choices(kinds, [WEIGHTS[kind] for kind in kinds])
        try:
            outcome = getattr(self, kind)()
        except TrilogueError as error:
            outcome = type(error).__name__
        self.system.test.settle()
        if self.system.kept:
            self.system.wait_for_retention(EXPIRING, self.client.heads([EXPIRING])[EXPIRING] + 1 - self.system.kept)
        return kind, self.room, self.member, self.seq, outcome

    def _ask(self, method: str, path: str, body=b"", **headers) -> int:
        return over_http(self.system, [(self.member, method, path, body, headers)])[0].status

    def send(self):
        headers = self.random.choice([None, {"thread": "7"}])
        texts = self.random.choices(TEXTS, k=self.random.randint(1, 3))
        return [self.client.send(self.room, text.encode(), sender=self.member, headers=headers).seq for text in texts]

    def post(self):
        return self._ask("POST", f"stream/{self.room}", self.random.choice(VALUES))

    def replace(self):
        return self.client.replace(self.room, max(self.seq, 1), self.random.choice(TEXTS).encode())

    def put(self):
        return self._ask("PUT", f"message/{self.room}/{max(self.seq, 1)}", self.random.choice(VALUES))

    def erase(self):
        return self.client.erase(self.room, max(self.seq, 1))

    def trim(self):
        return self.client.trim(self.room, before=self.seq + 1)

    def delete(self):
        return self.client.delete(self.room)

    def create(self):
        return self._ask("PUT", f"stream/{self.room}")

    def close(self):
        return self._ask("POST", "stream/quiet", stream_closed="true")

    def mark_read(self):
        return self.client.read(self.room, self.random.choice([self.seq, self.head, None]), member=self.member)

    def grant(self):
        if self.random.random() < 0.3:
            return self.client.revoke(self.member, self.room)
        return self.client.grant(self.member, self.room, write=self.random.random() < 0.5)

    def retain(self):
        self.system.keep(EXPIRING, self.random.choice([0, 1, 3]))

    def open(self):
        return self.account.open()

    def admit(self):
        return self.client.actor(Room, self.random.choice(ROOM_IDS)).admit(self.member)

    def drop(self):
        return self.client.actor(Room, self.random.choice(ROOM_IDS)).drop(self.member)

    def earn(self):
        handle = self.account.earn.start(self.random.randint(1, 99))
        if (self.member, handle.seq) not in self.calls:
            self.calls.append((self.member, handle.seq))
        return handle.seq, handle.result()

    def give(self):
        return self.account.give(self.random.choice(MEMBERS), self.random.randint(1, 99))

    def write(self):
        return self.account.write(self.random.randrange(1_000), self.random.choice([3, 600]))

    def schedule(self):
        when = self.random.choice([{"after": 2_500}, {"every": 1_700}, None])
        return (self.account.earn.schedule(**when)(1_000) if when else self.account.earn.unschedule()).seq

    def forget(self):
        return self.client.forget(self.random.choice([f"Account/{self.member}", f"~read/{self.member}", self.room]))

    def wait(self):
        self.system.test.advance(900)


def _attempt(read):
    try:
        return read()
    except HistoryTrimmed as trimmed:
        return f"trimmed below {trimmed.first_available}"
    except TrilogueError as error:
        return type(error).__name__


def _messages(messages) -> list[dict]:
    return [{**one._asdict(), "headers": one.headers} for one in messages]


def _response(request: AsgiRequest) -> dict:
    headers = {name.removeprefix("stream-"): text for name, text in request.headers.items() if name.startswith("stream-")}
    is_json = request.status == 200 and request.headers.get("content-type") == "application/json" and request.body
    body = _attempt(lambda: json.loads(request.body)) if is_json else request.body * (request.status == 200)
    return {"status": request.status, "type": request.headers.get("content-type"), "body": body, **headers}


def everything_in(system: System, calls: list[tuple[str, int]]) -> dict:
    """Return the result of every public read."""
    client = system.client
    seen = {"heads": client.heads(SESSIONS), "sessions": [one._asdict() for one in client.sessions()]}
    with client.follow("*", live=False, on_trimmed=lambda _: None) as messages:
        seen["follow"] = _messages(sorted(messages, key=lambda one: one.session))
    requests = []
    for name in SESSIONS:
        first = system.first_seq(name)
        seen["history", name] = _attempt(lambda name=name: _messages(client.history(name)))
        seen["from 0", name] = _attempt(lambda name=name: _messages(client.history(name, after=0)))
        seen["last", name] = _messages(client.history(name, last=1_000))
        seen["table", name] = client.table(name, after=first - 1).to_pylist()
        seen["edits", name] = sorted((one.seq, one.body) for one in client.edits(name) if one.seq >= first)
        if name in ROOMS:
            queries = "view=messages", f"view=messages&offset={first - 1:016d}", "view=messages&offset=now"
            requests += [("ann", "GET", f"stream/{name}?{query}", b"", {}) for query in queries]
            requests.append(("ann", "HEAD", f"stream/{name}", b"", {}))
    for member in MEMBERS:
        account = client.actor(Account, member)
        seen["member", member] = client.unread_counts(member, read=[Prefix("")]), client.grants(member)
        seen["account", member] = account.show(), account.earn.schedules()
        requests.append((member, "GET", "unread-counts", b"", {}))
    for member, seq in calls:
        seen["result", member, seq] = _attempt(lambda: client.actor(Account, member).earn.handle(seq).result())  # noqa: B023
    for room in ROOM_IDS:
        seen["room", room] = client.actor(Room, room).show()
    for request, response in zip(requests, over_http(system, requests), strict=True):
        seen[request[:3]] = _response(response)
    return seen
