"""Listens on an address and admits only authenticated peers.

- Unauthenticated connections never displace authenticated ones. If there are too many unauthenticated connections, the server
  picks the host with the most of them and closes that host's oldest. A host whose handshakes fail repeatedly is *suspect*.
  Because TLS handshakes are expensive, the handshakes of suspect hosts run in a thread, and only one starts every
  `suspect_gap_ms`. The other suspect connections wait in a queue. Once `suspects_max` are waiting, a host that also has an
  authenticated connection skips the queue. The handshakes of other hosts run in a second thread while more than
  `LOOP_HANDSHAKES_MAX` connections are unauthenticated, so that a burst of them cannot delay a writer's heartbeats.
- The server checks each message from a principal against the principal's rights (``protocol.rights``), on every port. It reads
  these messages only as fast as the principal's rate limits allow. A quarter of all connections is reserved for the system
  token.
- When a peer's token expires or is retired, the peer must prove that it has another token with the same rights. If it cannot,
  it is disconnected.

The server also finds the certificates and tokens, its own or its peers', that expire soon.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache
from typing import Any, Final

from trilogue import wire
from trilogue.actors.net import in_memory
from trilogue.actors.net.addresses import is_beyond_loopback, join_address, split_address
from trilogue.actors.net.connection import Connection, OnClosed, OnMessage, Principal
from trilogue.actors.net.tls import AUTHORITY, CERTIFICATE, file_mark, own_certificate, read_pem
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.errors import Corrupt, ProtocolError, TrilogueError, UsageError
from trilogue.actors.protocol.format.refusals import Code
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.rights import Budget, requests_in
from trilogue.actors.runtime.clocks import wall_us
from trilogue.actors.runtime.counters import Counts
from trilogue.actors.runtime.event_log import read_own_logs
from trilogue.actors.runtime.forks import keep_from_children
from trilogue.actors.runtime.process import aligned_delay_s, spawn
from trilogue.actors.runtime.tasks import Timer
from trilogue.actors.status import ExpiringCredential, ServerStatus, TlsMode

logger = logging.getLogger(__name__)

CERTIFICATE_NOTICE_DAYS: Final = 14
TOKEN_NOTICE_DAYS: Final = 7
REPORTED_MAX: Final = 5
"""For each sort of credential."""
LOOP_HANDSHAKES_MAX: Final = 8  # A TLS handshake blocks the event loop for up to 5 ms.


def expiring_credentials(tls: str, connections: Iterable[Connection]) -> list[ExpiringCredential]:
    """Return the credentials that expire first. `tls` is the actor's directory of certificates, or empty."""
    now_s = wall_us() / 1e6
    own = [*_own_ends(tls, tuple(file_mark(os.path.join(tls, name)) for name in (CERTIFICATE, AUTHORITY)))] if tls else []
    ends: dict[str, set[tuple[int, str]]] = {what: {(end_s, "")} for what, end_s in own}
    for connection in connections:
        if (rights := connection.rights) is not None and rights.expires_s:
            ends.setdefault("token", set()).add((rights.expires_s, rights.name))
        if (certificate := connection.client_certificate) is not None:
            ends.setdefault("client certificate", set()).add(certificate)
    return [one for what, some in ends.items() for one in _due(what, some, now_s)]


def _due(what: str, ends: Iterable[tuple[int, str]], now_s: float) -> Iterator[ExpiringCredential]:
    notice_s = 86_400 * (TOKEN_NOTICE_DAYS if what == "token" else CERTIFICATE_NOTICE_DAYS)
    for end_s, name in sorted(one for one in ends if one[0] < now_s + notice_s)[:REPORTED_MAX]:
        yield ExpiringCredential(what=what, name=name, end_s=end_s)


@lru_cache(maxsize=8)
def _own_ends(tls: str, _marks: object) -> list[tuple[str, int]]:
    """Return when the certificate and its authority expire. The marks make the cache follow the files."""
    from cryptography import x509

    try:
        chain = x509.load_pem_x509_certificates(read_pem(os.path.join(tls, CERTIFICATE)))
        trusted = x509.load_pem_x509_certificates(read_pem(os.path.join(tls, AUTHORITY)))
    except OSError, ValueError:  # `doctor` reports unreadable files.
        return []
    ends = [("certificate", min(one.not_valid_after_utc for one in chain))]
    if issuers := [one.not_valid_after_utc for one in trusted if one.subject == chain[-1].issuer]:
        ends.append(("authority", max(issuers)))
    return [(what, int(end.timestamp())) for what, end in ends]


class Server:
    """Accepts connections on one address. The callbacks see only authenticated peers and authorized messages."""

    def __init__(
        self,
        trust: Trust | str,
        info: dict[str, Any],
        on_message: OnMessage,
        on_opened: Callable[[Connection], None],
        on_closed: OnClosed,
        limits: Limits,
    ) -> None:
        self.address = ""
        self.connections: set[Connection] = set()
        self.counts = Counts()
        self._unauthenticated: dict[str, dict[Connection, None]] = {}  # unauthenticated connections by host, oldest first
        self._unauthenticated_count = 0
        self._failed_upto_s: dict[str, float] = {}  # host -> end of its penalty; each failed handshake adds `failure_ms`
        self._suspects: dict[Connection, None] = {}  # connections from suspect hosts that await their handshake
        self._tls_executor = ThreadPoolExecutor(1, thread_name_prefix="trilogue-handshakes")
        self._burst_executor = ThreadPoolExecutor(1, thread_name_prefix="trilogue-handshake-bursts")
        self._greeting = Timer(self._greet_suspect)
        self._principals: dict[str, Principal] = {}
        self._trust = Trust.of(trust)
        self._has_tls = bool(self._trust.tls)
        self._info = info
        self._limits = limits
        self._on_message = on_message
        self._on_opened = on_opened
        self._on_closed = on_closed
        self._server: asyncio.Server | in_memory.MemoryListener | None = None
        self._timer = Timer(self._check_tokens)

    async def listen(self, address: str) -> None:
        """Bind to "host:port" (port 0 selects a free port). Raises `OSError` if the port is in use."""

        def connection() -> Connection:
            return Connection(self._trust, self._on_message, self._closed, self._limits, self._info, self)

        host, port = split_address(address)
        if host == in_memory.HOST:
            self._server = in_memory.MemoryListener(connection)
            port = self._server.port
        else:
            self._server = await asyncio.get_running_loop().create_server(
                connection, host, port, backlog=self._limits.strangers_max
            )
            for listener in self._server.sockets:
                keep_from_children(listener, listens=True)
                if self._trust.encrypts and not self._has_tls and is_beyond_loopback(listener.getsockname()):
                    self._has_tls = True
                    own_certificate()  # The first connection should not wait for it.
            _, port, *_ = self._server.sockets[0].getsockname()
        self.address = join_address(host, port)

    async def close(self) -> None:
        self._timer.stop()
        self._greeting.stop()
        if self._server is not None:
            self._server.close()
        for connection in [*self.connections, *(one for some in self._unauthenticated.values() for one in some)]:
            connection.close("this actor is shutting down")

    def status(self) -> ServerStatus:
        tls: TlsMode = "off"
        if self._has_tls:
            tls = "mutual" if self._trust.mutual else "on"
        status: ServerStatus = {
            "address": self.address,
            "connections": len(self.connections),
            "tls": tls,
            "tokens": len(self._trust.tokens()),
            "strangers": self._unauthenticated_count,
            "counts": self.counts.status(),
        }
        if expiring := expiring_credentials(self._trust.tls, self.connections):
            status["expiring"] = expiring
        return status

    # ------------------------------------------------------------------ called by its connections (`ConnectionAcceptor`)

    def accepted(self, connection: Connection) -> None:
        limits = self._limits
        self._unauthenticated.setdefault(connection.machine, {})[connection] = None
        self._unauthenticated_count += 1
        failed_s = self._failed_upto_s.get(connection.machine, 0.0) - asyncio.get_running_loop().time()
        if not self._has_tls or failed_s <= limits.suspect_ms / 1000:
            connection.greet(self._burst_executor if self._unauthenticated_count > LOOP_HANDSHAKES_MAX else None)
        elif len(self._suspects) >= limits.suspects_max and any(one.machine == connection.machine for one in self.connections):
            connection.greet(self._tls_executor)
        else:
            self._suspects[connection] = None
            self._greeting.after(limits.suspect_gap_ms / 1000)
        if self._unauthenticated_count > limits.strangers_max:
            most = max(self._unauthenticated.values(), key=len)
            next(iter(most)).close("too many connections have not proved a token")

    def refusal_reason(self, connection: Connection) -> str:
        """Return an error message if admitting this authenticated peer would exceed a connection limit, otherwise ""."""
        rights = connection.rights
        most = self._limits.connections_max
        if rights is not None:
            most -= most // 4
            principal = self._principals.get(rights.name)
            if principal is not None and len(principal.connections) >= rights.connections_max:
                return f"{rights.name} has its {rights.connections_max} connections here: close some, or share one client"
        return f"over {most} connections here" if len(self.connections) >= most else ""

    def admit(self, connection: Connection) -> OnMessage:
        self._forget_unauthenticated(connection)
        self.connections.add(connection)
        if (rights := connection.rights) is not None:
            new = Principal(Budget(self._limits), set(), asyncio.Semaphore(self._limits.principal_turns_max))
            connection.principal = self._principals.setdefault(rights.name, new)
            connection.principal.connections.add(connection)
            connection.answers_max = self._limits.principal_answers_max
        if rights is not None or self._trust.token_file:
            self._timer.after(self._limits.tokens_look_ms / 1000)
        self._on_opened(connection)
        return self._on_message if rights is None else self._check

    def _closed(self, connection: Connection, reason: str) -> None:
        if connection in self.connections:
            self.connections.discard(connection)
            if connection.principal is not None:
                connection.principal.connections.discard(connection)
            self._on_closed(connection, reason)
        elif connection in self._unauthenticated.get(connection.machine, ()):
            self._forget_unauthenticated(connection)
            self._suspects.pop(connection, None)
            self._count_failure(connection.machine)

    def _count_failure(self, machine: str) -> None:
        limits = self._limits
        failed = self._failed_upto_s
        now_s = asyncio.get_running_loop().time()
        upto_s = max(failed.pop(machine, 0.0), now_s) + limits.failure_ms / 1000
        failed[machine] = min(upto_s, now_s + 2 * limits.suspect_ms / 1000)
        if len(failed) > limits.strangers_max:
            del failed[next(iter(failed))]
        self.counts.turned_away += 1

    def _greet_suspect(self) -> None:
        if self._suspects:
            del self._suspects[connection := next(iter(self._suspects))]
            self._greeting.after(self._limits.suspect_gap_ms / 1000)
            connection.greet(self._tls_executor)

    def _forget_unauthenticated(self, connection: Connection) -> None:
        del self._unauthenticated[connection.machine][connection]
        self._unauthenticated_count -= 1
        if not self._unauthenticated[connection.machine]:
            del self._unauthenticated[connection.machine]

    # ------------------------------------------------------------------ rights and tokens

    def _check(self, connection: Connection, message: wire.Message) -> None:
        rights = connection.rights
        principal = connection.principal
        requests = requests_in(message)
        assert rights is not None
        assert principal is not None
        if requests > self._limits.heads_sessions_max:
            raise ProtocolError(f"the message has {requests} items, and {self._limits.heads_sessions_max} at most are allowed")
        principal.budget.spend(rights, asyncio.get_running_loop().time(), requests=requests)
        if not (refusal := rights.refusal(message)):
            self._on_message(connection, message)
        elif isinstance(message, wire.Request):
            logger.warning("%s is refused: %s", connection.peer, refusal)
            connection.refuse(message.id, Code.FORBIDDEN, refusal)
        else:
            raise ProtocolError(refusal)

    def _check_tokens(self) -> None:
        tokens = self._trust.tokens()
        now_s = asyncio.get_running_loop().time()
        for connection in [*self.connections]:
            connection.check_token(tokens)
        self._principals = {name: one for name, one in self._principals.items() if one.connections or one.budget.owed_s(now_s)}
        if self.connections:
            self._timer.after(aligned_delay_s(self._limits.tokens_look_ms / 1000))


async def listen_preferring(server: Server, address: str) -> None:
    """Listen on `address`. If that port is in use, listen on any free port of the same host."""
    try:
        await server.listen(address)
    except OSError:
        await server.listen(address.rpartition(":")[0] + ":0")
    logger.info("listening on %s", server.address)


def respond_later(connection: Connection, request: int, work: Callable[[], Any]) -> None:
    """Run `work` in the background and respond with its result, or with a refusal if it raises a `TrilogueError`."""

    async def answer() -> None:
        try:
            async with connection.turn():
                connection.reply_owed(request, await work())
        except UsageError as error:
            connection.refuse(request, Code.INVALID_RANGE, str(error))
        except Corrupt as error:
            connection.refuse(request, Code.CORRUPT, str(error))
        except TrilogueError as error:
            connection.refuse(request, Code.UNAVAILABLE, str(error))
        connection.owes(-1)

    connection.owes(1)
    spawn(answer(), "answer")


def respond_with_logs(connection: Connection, request: wire.Logs) -> None:
    respond_later(connection, request.id, lambda: asyncio.to_thread(read_own_logs, request.after, request.level, request.last))
