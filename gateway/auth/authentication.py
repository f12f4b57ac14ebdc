"""Authenticates requests, and applies each member's limits. Rules:

1. A *member* (an end user) proves its name and its `Rights` with a JWT from the application's back end or identity provider.
   The gateway's key determines the signature algorithm; the token cannot choose it. ``access`` checks each request against
   the rights and the member's grants.
2. A gateway without key files has the system's own key (``owner``). When a key is removed, the requests of its tokens end.
3. In each gateway, all tokens with the same name share their limits. A request above a limit waits in a FIFO queue, because the
   official Durable Streams clients lose data or stop on 429. A request gets 429 only if the queue is too long or too slow.
4. A member's long polls and event streams are counted separately from its other requests, so they cannot block its writes.
"""

import asyncio
import contextlib
import logging
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import jwt

from trilogue.actors.net.tokens import Prefix, check_rights, pattern_of
from trilogue.actors.protocol.errors import InvalidSettings, UsageError
from trilogue.actors.protocol.format.grants import grants_session
from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.rights import Budget, Rights
from trilogue.gateway.auth import owner
from trilogue.gateway.auth.access import NO_PATTERNS, Access, MemberRights
from trilogue.gateway.auth.signing_keys import Key, KeyFiles
from trilogue.gateway.disconnects import DisconnectWatch
from trilogue.gateway.responses import BEARER, RETRY_SOON, BadRequest, Request, Scope, Send

logger = logging.getLogger(__name__)

CLAIMS: Final = ("read", "write", "trim", "requests_per_s", "bytes_per_s", "connections_max", "watch", "grants", "grant")
"""The keys allowed in a token's "trilogue" claim."""
SESSION_CLAIMS: Final = ("read", "write", "trim", "grant")
EARLY_S: Final = 60
"""If no leeway is configured, a token is accepted this many seconds before its `nbf`, but never after its `exp`."""
EXPIRY_S_END: Final = 253_402_387_200
"""The end of the year 9999 in every zone. A later `exp` is a time in milliseconds, or in a smaller unit."""
LEEWAY_S_MAX: Final = 3600


class TokenPolicy(NamedTuple):
    """The accepted values of `aud` and `iss`, and the clock leeway for `nbf` and `exp`."""

    audiences: Sequence[str] = ()
    issuers: Sequence[str] = ()
    leeway_s: float | None = None

    def check(self, has_key_files: bool) -> None:
        """Raise `InvalidSettings` if the policy cannot have its intended effect."""
        if not has_key_files and (self.audiences or self.issuers or self.leeway_s is not None):
            raise InvalidSettings(
                "an audience, issuer or leeway applies to the tokens of a key file: also give the issuer's key"
            )
        if not all((*self.audiences, *self.issuers)):
            raise InvalidSettings("an audience or issuer is empty: give the value that the tokens have")
        if self.leeway_s is not None and not 0 <= self.leeway_s <= LEEWAY_S_MAX:
            raise InvalidSettings(f"the leeway is {self.leeway_s}: give 0 to {LEEWAY_S_MAX} seconds")


class VerifiedToken(NamedTuple):
    rights: MemberRights
    key: Key


class Members:
    """Authenticates requests and determines their rights. The constructor raises `InvalidSettings`."""

    def __init__(
        self,
        key_files: Sequence[str | Path],
        limits: Limits,
        policy: TokenPolicy | None = None,
        system_token: Callable[[], str] = str,
    ) -> None:
        self.serves_owner = not key_files
        self._source = KeyFiles(key_files) if key_files else owner.OwnKeys(system_token)
        self._limits = limits
        self._policy = policy or TokenPolicy()
        self._policy.check(bool(key_files))
        self._credentials = lru_cache(limits.http_tokens_kept_max)(self._verified)
        self._open: dict[Access, Key] = {}
        self._has_seen_pattern = False

    def credentials_of(self, headers: dict[bytes, bytes], unix_s: float) -> VerifiedToken:
        """Verify the token of the request with these headers. Raises `BadRequest`."""
        credentials = self._credentials(headers.get(b"authorization", b""))
        if unix_s >= credentials.rights.expires_s:
            raise self._refusal("the token has expired")
        return credentials

    @contextlib.contextmanager
    def watching(self, access: Access, key: Key) -> Iterator[None]:
        """During the block, end a request's access if its token's key is removed."""
        self._open[access] = key
        try:
            yield
        finally:
            del self._open[access]

    def reload(self) -> None:
        """Read the keys again, and end the tokens of those that are gone."""
        if self._source.reload():
            self._credentials.cache_clear()
            keys = self._source.keys
            for access in [access for access, key in self._open.items() if key not in keys]:
                access.token_ended()

    def _refusal(self, why: str) -> BadRequest:
        advice = f"`{owner.COMMAND}` prints one" if self.serves_owner else "ask the application for one"
        return BadRequest(401, f"{why}: send `Authorization: Bearer TOKEN` with a valid token; {advice}", BEARER)

    def _verified(self, authorization: bytes) -> VerifiedToken:
        scheme, _, token = authorization.partition(b" ")
        if scheme.lower() != b"bearer" or not (token := token.strip()):
            raise self._refusal("there is no token")
        self.reload()  # The token may be signed with a key that was just added.
        try:
            header = jwt.get_unverified_header(token)
            kid, algorithm = header.get("kid"), header.get("alg")
            keys = [key for key in self._source.keys if kid is None or key.kid in (None, kid)]
            for key in keys:
                with contextlib.suppress(jwt.InvalidSignatureError, jwt.InvalidAlgorithmError):
                    return VerifiedToken(self._rights_in(self._claims_in(token, key)), key)
            why = "this gateway has no key with its `kid`" if kid and not keys else "it was not signed with this gateway's key"
            if keys and all(key.algorithm != algorithm for key in keys):
                accepted = " or ".join(sorted({key.algorithm for key in keys}))
                why = f"its algorithm is {algorithm!r:.20}, but this gateway's key is for {accepted}"
        except (jwt.PyJWTError, UsageError, TypeError, ValueError, OverflowError, RecursionError) as error:
            why = str(error)
        raise self._refusal(f"the token is not valid ({why})")

    def _claims_in(self, token: bytes, key: Key) -> dict[str, Any]:
        audiences, issuers, leeway_s = self._policy
        options: Any = {
            "require": ["exp", "sub", "trilogue"],
            "verify_exp": False,
            "verify_iat": False,
            "verify_aud": bool(audiences),
        }
        claims: dict[str, Any] = jwt.decode(
            token,
            key.jwk,
            [key.algorithm],
            options,
            audience=[*audiences] or None,
            issuer=[*issuers] or None,
            leeway=EARLY_S if leeway_s is None else leeway_s,
        )
        # An identity provider uses one key for many applications, so its tokens' `aud` must be checked. A shared secret serves
        # only one application, so it needs no such check.
        if claims.get("aud") and not audiences and not key.is_secret:
            raise UsageError("it has an audience, and this gateway was started without --audience")
        return claims

    def _rights_in(self, claims: dict[str, Any]) -> MemberRights:
        granted, limits = claims["trilogue"], self._limits
        if int(claims["exp"]) >= EXPIRY_S_END:
            raise UsageError("its `exp` lies beyond the year 9999: give a Unix time in seconds, not in milliseconds")
        if self.serves_owner:
            return owner.owner_rights(claims["sub"], claims["exp"])
        if not isinstance(granted, dict) or granted.keys() - CLAIMS:
            raise UsageError(f'its claim "trilogue" must be an object with keys among {", ".join(CLAIMS)}')
        fields: dict[str, Any] = {
            "requests_per_s": limits.http_requests_per_s,
            "connections_max": limits.http_open_max,
            "bytes_per_s": limits.http_bytes_per_s,
            **granted,
        }
        fields |= {verb: _patterns_in(verb, granted[verb]) for verb in granted.keys() & SESSION_CLAIMS}
        expires_s = int(claims["exp"]) + math.ceil(self._policy.leeway_s or 0)
        rights = check_rights(MemberRights(claims["sub"], expires_s=expires_s, **fields))
        if type(rights.grants) is not bool:
            raise UsageError(f'grants={rights.grants!r:.100}: give true or false. The sessions that it may grant go in "grant"')
        if rights.grants:
            grants_session(rights.name)
        if not self._has_seen_pattern and any("[*]" in one for verb in SESSION_CLAIMS for one in getattr(rights, verb)):
            self._has_seen_pattern = True  # Many HTTP clients show only the status of the 403 that explains this.
            logger.warning("the token of %r may lack rights: %s", rights.name, NO_PATTERNS)
        return rights


def _patterns_in(verb: str, entries: object) -> tuple[str, ...]:
    """Return the globs that match exactly a claim's names and prefixes. Raises `UsageError`."""

    def name_in(entry: object) -> str:
        match entry:
            case str(name) if name:
                return name
            case {"prefix": str(prefix), **rest} if not rest:
                return Prefix(prefix)
        raise UsageError(f'{verb}={entries!r:.100}: give a list of names and prefixes, such as ["hall", {{"prefix": "room-"}}]')

    return tuple(pattern_of(name_in(entry)) for entry in (entries if isinstance(entries, list) else [None]))


# ---------------------------------------------------------------------- limits


class Capacity:
    """A weighted FIFO semaphore. A request larger than the maximum is granted when nothing else is held."""

    def __init__(self) -> None:
        self._used = 0
        self._queue: deque[tuple[int, int, asyncio.Future[None]]] = deque()

    def try_acquire(self, amount: int, maximum: int) -> bool:
        is_free = not amount or (not self._queue and self._fits(amount, maximum))
        if is_free:
            self._used += amount
        return is_free

    async def acquire(self, amount: int, maximum: int) -> None:
        """Wait in the queue to acquire `amount`, after `try_acquire` has failed. Nothing is acquired if this is cancelled."""
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.append(entry := (amount, maximum, granted))
        try:
            await granted
        except asyncio.CancelledError:
            if entry in self._queue:
                self._queue.remove(entry)
            self.release(0 if granted.cancelled() else amount)
            raise

    def release(self, amount: int) -> None:
        self._used -= amount
        while self._queue:
            wanted, maximum, granted = self._queue[0]
            if not self._fits(wanted, maximum):
                break
            self._queue.popleft()
            if not granted.cancelled():
                self._used += wanted
                granted.set_result(None)

    def _fits(self, amount: int, maximum: int) -> bool:
        return not self._used or self._used + amount <= maximum


@dataclass(slots=True)
class Account:
    """A member's current use of its limits. `open` counts the member's unfinished requests, including those `queued`."""

    budget: Budget
    open: int = 0
    queued: int = 0
    rate_wait: Capacity = field(default_factory=Capacity)  # held by the one request that is waiting for the rate limit
    requests: Capacity = field(default_factory=Capacity)
    live_reads: Capacity = field(default_factory=Capacity)
    bodies: Capacity = field(default_factory=Capacity)
    work: Capacity = field(default_factory=Capacity)  # held by the one computation that is running (``heavy_work``)


class AdmittedRequest(NamedTuple):
    request: Request
    rights: MemberRights
    account: Account
    scope: Scope
    connection: DisconnectWatch
    send: Send
    access: Access


class Ticket:
    """The amounts that one request has acquired from `Capacity` semaphores."""

    def __init__(self, account: Account) -> None:
        self.account = account
        self.held: dict[Capacity, int] = {}

    def reduce(self, capacity: Capacity, amount: int = 0) -> None:
        if (spare := self.held.get(capacity, 0) - amount) > 0:
            self.held[capacity] = amount
            capacity.release(spare)


class Admission:
    """Delays each request until it fits within its member's limits and the gateway's memory limit."""

    def __init__(self, limits: Limits) -> None:
        self._limits, self._loop = limits, asyncio.get_running_loop()
        self._accounts: dict[str, Account] = {}
        self._bodies = Capacity()
        self._waits: set[asyncio.Timeout] = set()
        self.delayed = 0  # number of requests that had to wait

    async def enter(self, rights: Rights, *, is_live: bool, body_bytes: int) -> Ticket:
        """Wait until the request may start, and reserve memory for its body. Call `leave` afterwards. Raises `BadRequest`."""
        limits, account = self._limits, self._accounts.get(rights.name)
        if account is None:
            account = self._accounts[rights.name] = Account(Budget(limits, limits.http_burst_ms))
        account.open += 1
        ticket, share_bytes = Ticket(account), limits.http_bodies_bytes_max * limits.http_member_bodies_percent // 100
        steps = (
            (account.live_reads if is_live else account.requests, 1, rights.connections_max),
            (account.bodies, body_bytes, share_bytes),
            (account.rate_wait, 1, 1),
            # The gateway-wide capacity is acquired last, so that a request does not hold it while it waits for other limits.
            (self._bodies, body_bytes, limits.http_bodies_bytes_max),
        )
        was_delayed = False
        try:
            for capacity, amount, maximum in steps:
                if not capacity.try_acquire(amount, maximum):
                    was_delayed = True
                    async with self._queued(account, rights):
                        await capacity.acquire(amount, maximum)
                ticket.held[capacity] = amount
                if capacity is account.rate_wait:
                    was_delayed |= await self._charge(account, rights)
                    ticket.reduce(capacity)
        except BaseException:
            self.leave(ticket)
            raise
        finally:
            self.delayed += was_delayed
        return ticket

    async def _charge(self, account: Account, rights: Rights) -> bool:
        """Wait until the member is within its rate limits, then charge one request. Return whether it had to wait."""
        if wait_s := account.budget.wait_s(self._loop.time()):
            async with self._queued(account, rights):
                await asyncio.sleep(wait_s)
        account.budget.spend(rights, self._loop.time(), requests=1)
        return bool(wait_s)

    @contextlib.asynccontextmanager
    async def _queued(self, account: Account, rights: Rights) -> AsyncIterator[None]:
        """Raise a 429 error if the member's queue is too long, or if the request waits in it for too long."""
        if account.queued >= self._limits.http_queued_max:
            raise BadRequest(429, f"{rights.name} has {account.queued} waiting requests: send fewer at once", RETRY_SOON)
        account.queued += 1
        try:
            async with asyncio.timeout(self._limits.http_queue_ms / 1000) as wait:
                self._waits.add(wait)
                try:
                    yield
                finally:
                    self._waits.discard(wait)
        except TimeoutError:
            detail = f"the request still waits for the limits of {rights.name}: close some streams, or send it again"
            raise BadRequest(429, detail, RETRY_SOON) from None
        finally:
            account.queued -= 1

    def received(self, ticket: Ticket, rights: Rights, body_bytes: int) -> None:
        ticket.account.budget.spend(rights, self._loop.time(), size_bytes=body_bytes)
        ticket.reduce(self._bodies, body_bytes)
        ticket.reduce(ticket.account.bodies, body_bytes)

    def disconnected(self, ticket: Ticket) -> None:
        """Stop counting a request as one of its member's connections. It keeps its body's memory until it leaves."""
        ticket.reduce(ticket.account.requests)
        ticket.reduce(ticket.account.live_reads)

    def leave(self, ticket: Ticket) -> None:
        ticket.account.open -= 1
        for capacity in ticket.held:
            ticket.reduce(capacity)

    def end_waits(self) -> None:
        """Fail all queued requests with 429, so that the server can stop."""
        for wait in self._waits:
            if not wait.expired():
                wait.reschedule(self._loop.time())

    def drop_idle_accounts(self) -> None:
        now_s = self._loop.time()
        self._accounts = {name: one for name, one in self._accounts.items() if one.open or one.budget.owed_s(now_s)}
