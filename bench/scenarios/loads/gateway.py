"""The loads of `bench gateway`, and the gateway subprocess that they run against.

They use a minimal HTTP client, because httpx would add more time to a request than the gateway and the system need together.
"""

import asyncio
import contextlib
import json
import os
import re
import resource
import secrets
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import psutil

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.limits import KIB
from trilogue.bench import limits
from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.driver import ClientLoad, LoadTarget, Report, disable_gc
from trilogue.bench.load.subprocesses import Parent
from trilogue.bench.load.workload import Workload
from trilogue.cli.operations.gateway_launcher import parse_gateway_options
from trilogue.cluster.files import write_whole

ENDLESS: Final = 10**9
_LENGTH: Final = re.compile(rb"content-length: (\d+)")


@dataclass(frozen=True, slots=True)
class RunningGateway:
    """A running gateway, its signing key, and an unrestricted token for it."""

    pid: int
    port: int
    secret: str = field(repr=False)
    token: str = field(repr=False)


def issue_token(secret: str, member: str, rights: Mapping[str, object]) -> str:
    """Return a token that outlasts the benchmark."""
    import jwt

    key = jwt.PyJWK(jwt.get_algorithm_by_name("HS256").to_jwk(secret, as_dict=True))
    return jwt.encode({"sub": member, "exp": time.time() + ENDLESS, "trilogue": rights}, key)


def allow_many_connections() -> None:
    """Raise this process's limit of open files as far as it may."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


@contextlib.contextmanager
def running(target: LoadTarget, scratch: Path) -> Iterator[RunningGateway]:
    """Run `trilogue gateway` with a new signing key during the `with` block, and issue an unrestricted token for it."""
    secret = secrets.token_hex(32)
    key = scratch / "gateway.key"
    token_file = scratch / "gateway.token"
    for file, text in ((key, secret), (token_file, target.token or "")):
        write_whole(file, text.encode())
    parse_gateway_options("0", [key], None)
    rates = dict.fromkeys(("requests_per_s", "bytes_per_s", "connections_max"), ENDLESS)
    token = issue_token(secret, "bench", dict.fromkeys(("read", "write", "grant"), ({"prefix": ""},)) | rates)
    command = [sys.executable, "-m", "trilogue.cluster", "gateway", "--port=0", f"--key={key}", f"--address={target.address}"]
    environment = os.environ | {"TRILOGUE_TOKEN_FILE": str(token_file)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as process:
        try:
            if process.stdout is None or not (received := process.stdout.readline()):
                raise Unavailable("the gateway has not started")
            yield RunningGateway(process.pid, int(received.rpartition(b":")[2]), secret, token)
        finally:
            process.kill()


class Http:
    """A minimal HTTP/1.1 client connection."""

    async def open(self, gateway: RunningGateway) -> Http:
        """Connect to the gateway."""
        self._reader, self._writer = await asyncio.open_connection("127.0.0.1", gateway.port)
        self._token = gateway.token
        return self

    def close(self) -> None:
        """Close the connection."""
        self._writer.close()

    async def request(self, method: str, path: str, body: bytes = b"", headers: str = "", token: str = "") -> bytes:
        """Send a request and return the response body (empty for an SSE stream). Raises `Unavailable` unless it gets a 2xx."""
        common = f"host: bench\r\nauthorization: Bearer {token or self._token}\r\ncontent-type: application/json\r\n"
        head = f"{method} /v1/{path} HTTP/1.1\r\n{common}{headers}content-length: {len(body)}\r\n\r\n"
        self._writer.write(head.encode() + body)
        received = await self._reader.readuntil(b"\r\n\r\n")
        response = await self._reader.readexactly(int(size[1])) if (size := _LENGTH.search(received)) else b""
        if not received.startswith(b"HTTP/1.1 2"):
            raise Unavailable(f"{method} {path} was refused: {response.decode()}")
        return response

    async def chunk(self) -> bytes:
        """Return the next chunk of an SSE stream. Raises `Unavailable` at its end."""
        if not (size := int(await self._reader.readline() or b"0", 16)):
            raise Unavailable("a stream has ended")
        return (await self._reader.readexactly(size + 2))[:size]

    async def values(self) -> list[Any]:
        """Return the values in the next chunk of an SSE stream."""
        lines = (await self.chunk()).splitlines()
        return [value for line in lines if line.startswith(b"data:[") for value in json.loads(line[5:])]


def verify_numbers(who: str, got: list[int], count: int, verdict: Anomalies) -> None:
    """Record anomalies in `got`, which should equal ``range(count)``."""
    if lost := len({*range(count)} - {*got}):
        verdict.found("lost", f"{who} lacks {lost} of {count}", lost)
    if twice := len(got) + lost - count:
        verdict.found("duplicated", f"{who} has {twice} too many", twice)
    if got != sorted(got):
        verdict.found("reordered", f"{who} has them in another order")


@dataclass(frozen=True, slots=True, kw_only=True)
class PostedReport(Report):
    """A report on the HTTP POSTs. `sends_ns` has the latencies of the `Client.send` calls made between the POSTs."""

    sends_ns: list[int]


async def post_and_send(parent: Parent, target: LoadTarget, gateway: RunningGateway, workload: Workload) -> PostedReport:
    """Alternate between batches of `send` calls and batches of numbered HTTP POSTs, with one message in flight."""
    http = await Http().open(gateway)
    count = workload.messages
    clock = time.monotonic_ns
    sends_ns = list[int]()
    await http.request("PUT", "stream/posted")
    async with ClientLoad(parent, target, workload, timed_every=1) as load:
        for first in range(0, count, limits.PROBES_PER_ROUND):
            numbers = range(first, min(count, first + limits.PROBES_PER_ROUND))
            bodies = [b'{"number":%9d,"text":"%b"}' % (number, b"x" * 226) for number in numbers]
            for body in bodies:
                began_ns = clock()
                await load.client.send("sent", body)
                sends_ns.append(clock() - began_ns)
            async with load.clock("POST and send, in turn", count):
                parent.done = first
                for number, body in zip(numbers, bodies, strict=True):
                    producer, began_ns = f"producer-id: p\r\nproducer-epoch: 0\r\nproducer-seq: {number}\r\n", clock()
                    await http.request("POST", "stream/posted", body, producer)
                    load.timed(began_ns)
        for session in ("posted", "sent"):
            stored = await load.client.history(session, limit=2 * count)
            verify_numbers(session, [json.loads(one.body)["number"] for one in stored], count, load.verdict)
        return load.report(PostedReport, messages=count, sends_ns=sends_ns)


@contextlib.asynccontextmanager
async def _readers(parent: Parent, gateway: RunningGateway, sessions: list[str]) -> AsyncIterator[list[Http]]:
    parent.enter("connecting readers", len(sessions))
    allow_many_connections()
    with contextlib.ExitStack() as stack:
        readers = []
        for session in sessions:
            readers.append(http := stack.enter_context(contextlib.closing(await Http().open(gateway))))
            await http.request("PUT", f"stream/{session}")
            await http.request("GET", f"stream/{session}?offset=-1&live=sse")
            parent.done += 1
        yield readers


async def idle_readers(
    parent: Parent, target: LoadTarget, gateway: RunningGateway, count: int, seconds: int
) -> tuple[float, float, Anomalies]:
    """Keep one idle reader per session.

    Return the gateway's memory per reader in KiB, the gateway's CPU use in percent, and any anomalies.
    """
    process, verdict = psutil.Process(gateway.pid), Anomalies()
    before = process.memory_info().rss
    async with _readers(parent, gateway, [f"idle-{k}" for k in range(count)]) as readers, target.client() as client:
        parent.enter("idle readers", seconds)
        await asyncio.sleep(1)
        process.cpu_percent()
        for parent.done in range(seconds):
            await asyncio.sleep(1)
        percent, kib = process.cpu_percent(), (process.memory_info().rss - before) / KIB / count
        await asyncio.gather(*(client.post(f"idle-{k}", b"0") for k in range(count)))
        for k, reader in enumerate(readers):
            while not (got := await reader.values()):
                pass
            verify_numbers(f"idle reader {k}", got, 1, verdict)
    return round(kib, 1), percent, verdict


async def fan_out(parent: Parent, gateway: RunningGateway, count: int, messages: int) -> tuple[list[int], Anomalies]:
    """POST to a session with `count` readers. Return each delivery's latency in ns from the start of its POST."""
    waits_ns, verdict = list[int](), Anomalies()
    disable_gc()

    async def read(k: int, reader: Http) -> None:
        got: list[int] = []
        while messages - 1 not in got[-1:]:
            for value in await reader.values():
                got.append(value["number"])
                waits_ns.append(time.monotonic_ns() - value["ns"])
        verify_numbers(f"reader {k}", got, messages, verdict)

    async def write(http: Http) -> None:
        parent.enter("one session, many readers", messages)
        for parent.done in range(messages):
            await http.request("POST", "stream/crowd", b'{"number":%d,"ns":%d}' % (parent.done, time.monotonic_ns()))
            await asyncio.sleep(limits.CROWD_GAP_S)

    async with _readers(parent, gateway, ["crowd"] * count) as readers:
        await asyncio.gather(write(await Http().open(gateway)), *map(read, range(count), readers))
    return waits_ns, verdict


async def unread(
    parent: Parent, target: LoadTarget, gateway: RunningGateway, count: int, times: int
) -> tuple[list[int], Anomalies]:
    """Time `GET /v1/unread-counts` in ns. Before each request, one message is sent and one read position advances."""
    parent.enter("unread", times)
    heads, positions = {f"room-{k}": 1 + k % 3 for k in range(count)}, {f"room-{k}": k % 2 for k in range(count)}
    http = await Http().open(gateway)
    waits_ns = list[int]()
    verdict = Anomalies()
    async with target.client() as client:
        await asyncio.gather(*(client.post(session, b"1") for session, head in heads.items() for _ in range(head)))
        await http.request("POST", "read", json.dumps(positions).encode())
        for parent.done in range(times):
            sent, seen = f"room-{parent.done % count}", f"room-{parent.done * 7 % count}"
            heads[sent] = (await client.send(sent, b"1")).seq
            positions[seen] = heads[seen]
            await client.read(seen, heads[seen], member="bench")
            began_ns = time.monotonic_ns()
            response = await http.request("GET", "unread-counts")
            waits_ns.append(time.monotonic_ns() - began_ns)
            counts = {name: one["unread"] for name, one in json.loads(response).items()}
            if wrong := counts.items() ^ {(name, head - positions[name]) for name, head in heads.items()}:
                session, _ = min(wrong)
                verdict.found("lost", f"the count of {session} is wrong", len(dict(wrong)))
    return waits_ns, verdict
