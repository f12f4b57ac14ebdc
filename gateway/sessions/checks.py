"""Runs a program's check (`Gateway(before_write=…)`) on what members write, and recognizes the retry of a rewritten message.

The check runs after the member's rights are confirmed. Only returned bytes are written, and a batch only if all its messages
pass. `TerminalError` is a refusal. Any other outcome is a failure, which clients retry.

A plain function runs in a thread, which cannot be ended. It keeps its place until it returns, and one member has only a few
places. So a member whose message makes the check hang delays no other.

The system compares a retry with the stored body. So a rewritten message with a producer number or a key gets the header
`REWRITTEN`, with a digest of what the member has sent, and any gateway compares a retry with that. All readers see the header,
so the digest is keyed with the system's token: nobody can test a guess of the removed text. The header also identifies that
key. After a change of the token nothing can be compared, so any retry counts as equal.
"""

import asyncio
import hmac
import inspect
import json
import logging
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Literal
from weakref import WeakValueDictionary

import msgpack

from trilogue.actors.protocol.errors import TerminalError, UsageError
from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.headers import compared_headers, pack_headers, unpack_headers
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.provenance import values_of
from trilogue.actors.protocol.sequencing.mutations import Mutation
from trilogue.durable.workers.calls.step_work import ThreadJob
from trilogue.gateway.responses import JSON, RETRY_SOON, BadRequest, ProblemType, value_of
from trilogue.gateway.sessions.streams import REWRITTEN, text_of
from trilogue.values.type_hints.annotations import signature_of

logger = logging.getLogger(__name__)

RUNNING_MAX: Final = 256
MEMBER_RUNNING_MAX: Final = 8
REASON_CHARACTERS_MAX: Final = 1_000


@dataclass(frozen=True, slots=True)
class Draft:
    """What a member wants to write, as the gateway's `before_write` gets it.

    Attributes:
        member: The name in the member's token. It becomes the sender, also of a rewritten message.
        session: The session's name.
        body: The bytes that would be stored. A posted JSON array is here without its outer brackets.
        kind: "message", "edit" for the new body of a message, "erasure", or "signal" for a value that is passed on but not
            stored. An erasure has the message's present body, and goes ahead whichever bytes the check returns.
        content_type: The type by which readers get the body: the session's, or else the one that the member has declared.
        headers: A new message's headers. A check can refuse them, but not change them.
        original: The message that an edit or an erasure concerns, with its `seq`, `sender` and `stored_at_us`.
    """

    member: str
    session: str
    body: bytes
    kind: Literal["message", "edit", "erasure", "signal"] = "message"
    content_type: str = JSON
    headers: Mapping[str, str] = field(default_factory=dict)
    _is_session_untyped: bool = field(default=False, repr=False, compare=False)
    original: Message | None = field(default=None, kw_only=True, compare=False)

    @property
    def values(self) -> list[Any]:
        """What readers get: the JSON values in the body, of which there may be several, or else its text.

        A text session's body is read in that session's charset, and any other as UTF-8. Raises `TerminalError` if a JSON object
        repeats a key, because readers could see the value that parsing drops.
        """
        if self.content_type.startswith("text/") and not self._is_session_untyped:
            return [text_of(self.body, self.content_type)]
        text = self.body.decode(errors="replace")
        if values_of(text, BodyForm.POSTED) is None:
            return [text]
        values: list[Any] = json.loads(f"[{text}]", object_pairs_hook=_without_repeats)
        return values


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(members := dict(pairs)) < len(pairs):
        raise TerminalError("an object in this message repeats a key")
    return members


type Check = Callable[[Draft], bytes | Awaitable[bytes]]


def check_callable(check: object) -> None:
    try:
        signature_of(check).bind(None)  # type: ignore[arg-type]
    except TypeError:
        raise UsageError("before_write must be a function that takes one Draft, and returns the body to store") from None
    except ValueError:  # It has no known signature.
        pass


class Checker:
    """Runs one check in one event loop, with `timeout_s` for each draft."""

    def __init__(self, check: Check, timeout_s: float) -> None:
        self._check = check
        self._is_async = inspect.iscoroutinefunction(check) or inspect.iscoroutinefunction(type(check).__call__)
        self._timeout_s = timeout_s
        self._places = asyncio.Semaphore(RUNNING_MAX)
        self._member_places = WeakValueDictionary[str, asyncio.Semaphore]()

    async def checked(self, mutation: Mutation, member: str, session_type: str, original: Message | None) -> Mutation:
        """Return the mutation with the bodies that the check returns. `session_type` may be "". Raises `BadRequest`."""
        content_type = session_type or mutation.content_type or JSON
        draft = Draft(member, mutation.session, b"", "message", content_type, {}, not session_type, original=original)
        if original is not None and mutation.body is None:
            await self.body_for(replace(draft, kind="erasure", body=original.body))
            return mutation
        if original is not None:
            draft = replace(draft, kind="edit")

        async def passed(body: bytes, headers: bytes) -> bytes:
            return await self.body_for(replace(draft, body=body, headers=unpack_headers(headers)))

        if mutation.body is not None:
            return mutation._replace(body=await passed(mutation.body, mutation.headers))
        return mutation._replace(batch=[(await passed(body, headers), headers) for body, headers in mutation.batch])

    async def body_for(self, draft: Draft) -> bytes:
        """Return what to write in place of the draft's body. Raises `BadRequest`."""
        running = asyncio.create_task(self._run(draft))
        try:
            await asyncio.wait([running], timeout=self._timeout_s)  # Not `wait_for`: a check may ignore its cancellation.
        except asyncio.CancelledError:
            running.cancel()
            raise
        if running.cancel() or running.cancelled():
            raise _failure(draft, f"has not returned within {self._timeout_s:g} s")
        outcome = running.result()
        if isinstance(outcome, TerminalError):
            reason = str(outcome)[:REASON_CHARACTERS_MAX] or "the application has refused this message"
            raise BadRequest(422, reason, kind=ProblemType.MESSAGE_REFUSED)
        if isinstance(outcome, BaseException):
            raise _failure(draft, "has raised an error", outcome)
        return _valid_body(draft, outcome)

    async def _run(self, draft: Draft) -> object:
        async with self._member_places.setdefault(draft.member, asyncio.Semaphore(MEMBER_RUNNING_MAX)), self._places:
            try:
                result = self._check(draft) if self._is_async else await self._in_thread(draft)
                return await result if inspect.isawaitable(result) else result
            except (Exception, SystemExit) as error:
                return error

    async def _in_thread(self, draft: Draft) -> Any:
        job = ThreadJob(partial(self._check, draft))

        def run() -> None:
            job.run()
            job.ended.set_result(None)

        threading.Thread(target=run, name="trilogue-check", daemon=True).start()  # A pool's hung thread would block the exit.
        try:
            await asyncio.wrap_future(job.ended)
        except asyncio.CancelledError:
            await asyncio.wrap_future(job.ended)  # Keep the place.
            raise
        return job.take()


def _valid_body(draft: Draft, returned: object) -> bytes:
    if not isinstance(returned, bytes):
        raise _failure(
            draft, f"has returned {type(returned).__name__}: return draft.body or other bytes, or raise TerminalError"
        )
    if returned == draft.body or draft.kind == "erasure":
        return returned
    if not (body := returned.strip() if draft.content_type == JSON else returned):
        raise _failure(draft, "has returned an empty body: to refuse a message, raise TerminalError")
    if draft.content_type == JSON:
        try:
            value_of(body if draft.kind == "signal" else b"[%b]" % body)
        except BadRequest as error:
            raise _failure(draft, f"has rewritten JSON, but {error}") from None
    return body


def _failure(draft: Draft, what: str, error: BaseException | None = None) -> BadRequest:
    """Log the cause, which may reveal the program's internals, and return the member's error."""
    logger.error("before_write %s (member %r, session %r, %s)", what, draft.member, draft.session, draft.kind, exc_info=error)
    detail = "the application could not check this message: send it again"
    return BadRequest(503, detail, RETRY_SOON, kind=ProblemType.CHECK_FAILED)


def mark_of(sent: Mutation, member: str, producer: str, token: str) -> str:
    """Return the header's value for the mutation as the member has sent it."""
    headers = compared_headers(sent.batch[0][1] if sent.batch else sent.headers)  # A batch's messages have equal headers.
    key = hmac.digest(token.encode(), REWRITTEN.encode(), "sha256")
    request = msgpack.packb([sent.session, member, producer, sent.n, headers, sent.bodies])
    return f"{hmac.digest(key, b'', 'sha256')[:4].hex()}.{hmac.digest(key, request, 'sha256')[:12].hex()}"


def marked(mutation: Mutation, mark: str) -> Mutation:
    packed = pack_headers(unpack_headers(mutation.batch[0][1] if mutation.batch else mutation.headers) | {REWRITTEN: mark})
    if mutation.batch:
        return mutation._replace(batch=[(body, packed) for body in mutation.bodies])
    return mutation._replace(headers=packed)


def are_rewritten_from(stored: Sequence[Message], mark: str) -> bool:
    """Return whether these messages come from the request with this mark. An erased one counts as equal."""
    key_id = mark.partition(".")[0]
    marks = {one.headers.get(REWRITTEN, "") for one in stored if one.edit != "erased"}
    return all(one == mark or one.partition(".")[0] not in ("", key_id) for one in marks)
