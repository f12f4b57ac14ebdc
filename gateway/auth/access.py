"""Decides what a request may do with a session: the one check for tokens and grants. Rules:

1. A session is allowed if the token's patterns match it, or if the token has `"grants": true` and the session is granted. A
   granted name is literal. No grant gives the right to trim.
2. Grants are looked up only when the patterns do not suffice, so only such requests depend on them.
3. Before a request is refused, the member's grants are read again. So a grant works as soon as it is acked.
4. A request that has relied on grants *loses* its access when one of those is revoked, or when they cannot be confirmed any
   more (``grant_cache``). Its waits then end, and it gets nothing that is read later. So does one whose grant now begins later.
5. The verb "read" needs the session's whole history, so a partial grant does not allow it. A route that hides the messages up
   to `hidden_upto` asks for `READ_PART` instead.
6. A grant of an actor's session hides all its messages, which are the calls of others too. Every grant allows `CALL`.
   The catalogue lacks a class before its first worker and after its app's removal, so a call is also recognized by itself.
"""

import asyncio
import contextlib
import glob
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.grants import AFTER_MAX, Grant, after_in, level_in
from trilogue.actors.protocol.format.handler_sessions import is_call_body
from trilogue.actors.protocol.globs import matcher
from trilogue.actors.protocol.ids import HIDDEN, check_session, has_epochs
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.rights import CALL, Rights
from trilogue.actors.protocol.sequencing.mutations import DELETE, LOOK, Mutation
from trilogue.gateway.auth.grant_cache import GrantCache, MemberGrants
from trilogue.gateway.responses import BEARER, RETRY_SOON, BadRequest

GRANTS_MAX: Final = 100_000
"""A member with more grants is refused."""
READ_PART: Final = "read a part of"
NO_PATTERNS: Final = 'a `*` in a claim is part of a name. For all names that begin with "room-", write {"prefix": "room-"}'


@dataclass(frozen=True, slots=True)
class MemberRights(Rights):
    """The rights in a JWT. With `grants`, its grants count too. `grant` has patterns of the sessions it may grant.

    The system's owner may also call methods that are not exposed.
    """

    grants: bool = False
    grant: Sequence[str] = ()
    is_owner: bool = False


def is_call(message: Message) -> bool:
    """Return whether a message calls an actor. A member's post or edit never counts, or it could hide a room from others."""
    return "/" in message.session and not (message.edit or has_epochs(message.sender_id)) and is_call_body(message.body)


class Access:
    """The access of one request. Call `close` when the request ends."""

    __slots__ = ("_by_token", "_cache", "_enders", "_loss", "_member", "_relied", "_rights", "_watchers")

    def __init__(self, rights: MemberRights, cache: GrantCache) -> None:
        self._rights = rights
        self._cache = cache
        self._by_token: dict[str, Callable[[str], object]] = {}
        self._member: MemberGrants | None = None
        # {(session, verb): the last hidden seq} of `require`. It is None until grants are confirmed.
        self._relied: dict[tuple[str, str], int] | None = None
        self._loss: tuple[int, str] | None = None  # The status and the detail of the refusal.
        self._watchers: list[Callable[[Collection[str]], object]] = []
        self._enders: list[Callable[[], object]] = []

    def close(self) -> None:
        if self._member is not None:
            self._cache.detach(self._member, self)
            self._member = None

    # ------------------------------------------------------------------ single sessions

    async def check(self, mutation: Mutation) -> None:
        """Raise `BadRequest` unless the member may apply the mutation. Raise `InvalidSession` for an invalid name."""
        verb = {LOOK: "read", DELETE: "trim"}.get(mutation.action, "write")
        if mutation.of_anyone:
            verb = "trim" if self.token_may("trim", mutation.session) else "moderate"
        await self.require(verb, [mutation.session])
        if mutation.closes:
            await self.require("trim", [mutation.session])

    async def require(self, verb: str, sessions: Iterable[str]) -> None:
        """Like `check`, for the right to "read", "write", "trim" or `CALL` all these sessions."""
        is_fresh = False
        for session in sessions:
            if self.token_may(verb, check_session(session)):
                continue
            if self.has_grants and verb != "trim" and not is_fresh:
                is_usable = self._cache.is_confirmed(self._attached()) and len(self.granted) <= GRANTS_MAX
                is_fresh = not (is_usable and self._is_granted(verb, session))
                if is_fresh:
                    await self.refresh()
            if not self._is_granted(verb, session):
                raise BadRequest(403, self._refusal(verb, session))
            self._relied = self._relied or {}
            self._relied[session, verb] = self.hidden_upto(session) if verb == READ_PART else AFTER_MAX

    async def may_edit_any(self, edit: Mutation) -> bool:
        """Return whether the edit may concern another's message. A moderator only erases, and only what it may see."""
        if self.token_may("trim", edit.session):
            return True
        if edit.body is not None:
            return False
        await self.refresh()
        return self._is_granted("moderate", edit.session) and edit.seq > self.hidden_upto(edit.session)

    def may_see(self, message: Message) -> bool:
        """Return whether the member may see this message of a session that it may read."""
        return message.seq > self.hidden_upto(message.session) and not self._hides(message)

    def check_no_calls(self, messages: Sequence[Message]) -> None:
        """Raise `BadRequest` if these messages of a granted session show that it is an actor's."""
        if self._relied is not None and any(map(self._hides, messages)):
            raise BadRequest(403, self._only_own_calls(messages[0].session))

    def _hides(self, message: Message) -> bool:
        return is_call(message) and not self.token_may("read", message.session)

    # ------------------------------------------------------------------ many sessions

    def may_list(self, session: str) -> bool:
        """Return whether the member may see the session's other members. Call `refresh` once before.

        It must be able to write too, so the audience of a channel, and the customers who share an actor, stay unknown.
        """
        is_inside = self.may(READ_PART, session) and self.may("write", session)
        return not session.startswith(HIDDEN) and (is_inside or self.may_grant(session))

    def may_see_joined(self, session: str) -> bool:
        """Those who have only joined include revoked members, so a grant is not enough to see them."""
        return self.token_may("read", session)

    def may_grant(self, session: str) -> bool:
        return bool(matcher((*self._rights.grant,))(session))

    def check_followable(self, patterns: Sequence[str]) -> None:
        """Raise `BadRequest` if a pattern names the class of an actor whose grant hides its calls. Call `refresh` before."""
        if of_actors := tuple(one for one in patterns if self._cache.is_actor(one)):
            for session in filter(matcher(of_actors), self.granted):
                if not self.token_may("read", session):
                    raise BadRequest(403, self._only_own_calls(session))

    @property
    def has_grants(self) -> bool:
        return self._rights.grants

    async def refresh(self) -> None:
        """Make `may` and `granted` reflect every change before this call. Raises `BadRequest`."""
        if not self.has_grants:
            return
        try:
            await self._cache.refresh(member := self._attached())
        except Unavailable:
            raise BadRequest(503, self._unconfirmed(), RETRY_SOON) from None
        if len(member.table.levels) > GRANTS_MAX:
            raise BadRequest(403, f"{self._rights.name} has more than {GRANTS_MAX} grants: revoke some, and use prefixes")
        self._relied = self._relied or {}

    def may(self, verb: str, session: str) -> bool:
        """Return whether the member may "read", "write" or "trim" the session now. Call `refresh` once before."""
        return self._is_granted(verb, session) or self.token_may(verb, session)

    def hidden_upto(self, session: str) -> int:
        """Return the last seq that the member may not read now. Call `refresh` or `require` once before."""
        after = AFTER_MAX if (grant := self.granted.get(session)) is None or self._cache.is_actor(session) else after_in(grant)
        return 0 if after and self.token_may("read", session) else after

    @property
    def granted(self) -> Mapping[str, Grant]:
        """The member's current grants. Call `refresh` once before."""
        return {} if self._member is None else self._member.table.levels

    async def rights_by_class(self, classes: Collection[str]) -> MemberRights:
        """Return the token's rights, with a pattern for each of these actor classes of which some actor is granted.

        The result says which classes to describe to the member. It must not decide about a session.
        """
        await self.refresh()
        patterns: dict[str, set[str]] = {"read": set(), "write": set()}
        for session, grant in self.granted.items():
            name, slash, _ = session.partition("/")
            if slash and name in classes:
                patterns["read" if level_in(grant) == "read" else "write"].add(f"{glob.escape(name)}/*")
        rights, writable = self._rights, patterns["write"]
        return replace(rights, read=(*rights.read, *patterns["read"], *writable), write=(*rights.write, *writable))

    # ------------------------------------------------------------------ changes

    def check_unchanged(self) -> None:
        """Raise `BadRequest` if the request has lost its access."""
        if self._member is not None and not self._cache.is_confirmed(self._member):
            self.grants_lapsed()
        if self._loss is not None:
            status, detail = self._loss
            raise BadRequest(status, detail, *{401: [BEARER], 503: [RETRY_SOON]}.get(status, []))

    @contextlib.contextmanager
    def watching(self, on_change: Callable[[Collection[str]], object]) -> Iterator[None]:
        """During the block, call `on_change` with the sessions whose grant was added, changed or removed."""
        self._watchers.append(on_change)
        try:
            yield
        finally:
            self._watchers.remove(on_change)

    @contextlib.contextmanager
    def ending(self, on_loss: Callable[[], object]) -> Iterator[None]:
        """Call `on_loss` if the request has lost its access, or loses it during the block."""
        self._enders.append(on_loss)
        try:
            if self._loss is not None:
                on_loss()
            yield
        finally:
            self._enders.remove(on_loss)

    @contextlib.asynccontextmanager
    async def cancelling(self, note: str = "") -> AsyncIterator[None]:
        """Cancel the block with `BadRequest` when the request loses its access. `note` is added to the error's detail."""
        try:
            async with asyncio.timeout(None) as wait:
                with self.ending(lambda: wait.reschedule(0)):
                    yield
        except TimeoutError:
            if self._loss is None:
                raise
            status, detail = self._loss
            self._loss = status, f"{detail}. {note}" if note else detail
            self.check_unchanged()

    def grants_changed(self, sessions: Collection[str]) -> None:
        for (session, verb), hidden_upto in (self._relied or {}).items():
            if not self._is_granted(verb, session):
                self._lose(403, self._refusal(verb, session))
            elif self.hidden_upto(session) > hidden_upto:
                self._lose(503, f"the grant of session {session!r} has changed: try again")
        for on_change in [*self._watchers]:
            on_change(sessions)

    def grants_lapsed(self) -> None:
        if self._relied is not None:
            self._lose(503, self._unconfirmed())

    def token_ended(self) -> None:
        """Lose the access, because the key of the request's token was removed."""
        self._lose(401, "the key of this token was removed: get a new token")

    def _lose(self, status: int, detail: str) -> None:
        if self._loss is None:
            self._loss = status, detail
            for on_loss in [*self._enders]:
                on_loss()

    def _attached(self) -> MemberGrants:
        if self._member is None:
            self._member = self._cache.attach(self._rights.name, self)
        return self._member

    def token_may(self, verb: str, session: str) -> bool:
        if (is_allowed := self._by_token.get(verb)) is None:
            is_allowed = self._by_token[verb] = self._rights.may({READ_PART: "read", "moderate": "trim"}.get(verb, verb))
        return bool(is_allowed(session))

    def _is_granted(self, verb: str, session: str) -> bool:
        if (grant := self.granted.get(session)) is None:
            return False
        if verb in ("read", READ_PART):
            return not self._cache.is_actor(session) and (verb == READ_PART or not after_in(grant))
        return verb in (CALL, level_in(grant)) or (verb, level_in(grant)) == ("write", "moderate")

    def _refusal(self, verb: str, session: str) -> str:
        name = self._rights.name
        if verb in ("read", READ_PART) and session in self.granted and self._cache.is_actor(session):
            return self._only_own_calls(session)
        if verb == "read" and session in self.granted:
            return f"this needs the whole of session {session!r}, but the grant of {name} hides its beginning"
        verb = "read" if verb == READ_PART else verb
        patterns = (*self._rights.read, *self._rights.write) if verb == CALL else getattr(self._rights, verb)
        if any("[*]" in pattern for pattern in patterns):
            return f"the token of {name} may not {verb} session {session!r}: {NO_PATTERNS}"
        if self.has_grants and verb != "trim":
            return f"{name} may not {verb} session {session!r}: ask the application to grant it"
        return f"the token of {name} may not {verb} session {session!r}: ask the application for a token with that right"

    def _only_own_calls(self, session: str) -> str:
        name = self._rights.name
        return f"a grant shows {name} only its own results and events: all calls to {session!r} need the claim `read`"

    def _unconfirmed(self) -> str:
        return f"the grants of {self._rights.name} cannot be confirmed, because the system does not answer: try again"
