"""Recognizes a repeated call whose bytes differ from the original's, such as a call from Python that is repeated as JSON.

A SessionActor compares bodies with the same idempotency key only by their digests. If the digests differ, it refuses the call,
and the caller takes these steps:

1. The caller reads the original call, and compares the decoded arguments. A caller that sends JSON lacks the method's type
   hints, so it asks the actor's worker to compare them. Two JSON calls need no worker, because equal JSON calls
   differ at most in the fields that the catalogue has declared for them (``json_marks``).
2. If the arguments are equal, the caller sends the original's body with the same key. The SessionActor then recognizes it as a
   duplicate. Because only the SessionActor makes that decision, the call counts once even if the caller's read was outdated.
3. If the caller cannot read the original, it sends its own body without names and marks of secrets, if that differs.
"""

import asyncio
from collections.abc import Awaitable, Callable

from trilogue.actors.protocol.errors import CallTimeout, ConflictingKey, Forbidden, MessageTooLarge, Unavailable
from trilogue.client.calls.interface import MethodInterface
from trilogue.client.calls.large_calls import DetachedBody, LargeCalls, detached, whole_call
from trilogue.commits.calls.call_messages import SCHEDULE, Arguments, CallMessage, pack_call, pack_comparison, unpack_call
from trilogue.commits.calls.outcomes import ARE_EQUAL
from trilogue.commits.calls.schedules import TIMES_FIELDS
from trilogue.values.class_changes.names import without_names
from trilogue.values.json.json_marks import without_marks
from trilogue.values.secret_marks import unfenced

type Query = Callable[[bytes], Awaitable[bytes]]
"""Sends a body to the actor's worker, without a timeout, and returns the outcome."""


async def original_body(
    conflict: ConflictingKey,
    read: Callable[[str, int], Awaitable[bytes]],
    session: str,
    body: bytes,
    judge: MethodInterface | Query,
    timeout_s: float | None,
    large: LargeCalls | None,
) -> bytes:
    """If `body` repeats the call that first used the idempotency key, return that call's body. Otherwise raise `conflict`.

    `read` returns a stored call by its session and seq. Without `large`, large arguments are not compared. Raises `CallTimeout`
    if the calls could not be compared in time.
    """
    try:
        async with asyncio.timeout(timeout_s):
            found = await read(session, conflict._original_seq) if conflict._original_seq else b""
            if (stored := unpack_call(found)) is not None:
                original = stored if large is None else await large.resolved(session, stored)
                if original is not None and await _is_repeat(original, whole_call(body), judge):
                    return found if original is stored else detached(original)
                if original is not None:
                    raise conflict
    except Forbidden, MessageTooLarge:
        pass  # The arguments cannot be compared.
    except TimeoutError, Unavailable:
        why = "could not be compared with this one in time, and may still run: is a worker running?"
        raise CallTimeout(f"the earlier call to {session!r} with this key {why}") from None
    if (call := whole_call(body)) is not None:
        arguments = {
            name: without_names(one) if isinstance(one, bytes) else unfenced(one) for name, one in call.arguments.items()
        }
        if arguments != call.arguments:
            earlier = call._replace(arguments=arguments)
            return detached(earlier) if isinstance(body, DetachedBody) else pack_call(*earlier)
    raise conflict


async def _is_repeat(original: CallMessage, call: CallMessage | None, judge: MethodInterface | Query) -> bool:
    if call is None:
        return False
    if (original.kind, original.method, _compared_detail(original)) != (call.kind, call.method, _compared_detail(call)):
        return False
    if original.is_json and call.is_json:
        return _unmarked(original.arguments) == _unmarked(call.arguments)
    if isinstance(judge, MethodInterface):
        return judge.has_equal_arguments(original, call)
    return await judge(pack_comparison(pack_call(*original), pack_call(*call))) == ARE_EQUAL


def _compared_detail(call: CallMessage) -> object:
    """Leave out whether a schedule merges, because a stored one does so without having asked for it."""
    return call.detail[:TIMES_FIELDS] if call.kind == SCHEDULE and type(call.detail) is list else call.detail


def _unmarked(arguments: Arguments) -> Arguments:
    return {name: unfenced(without_marks(one)) if isinstance(one, str) else one for name, one in arguments.items()}
