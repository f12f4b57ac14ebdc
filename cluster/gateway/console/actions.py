"""Parses and applies an operator's action in the console."""

from __future__ import annotations

from typing import Final, NamedTuple, cast

from trilogue.actors.protocol.ids import check_key, check_session
from trilogue.client import Client
from trilogue.client.calls.call_messages import check_name
from trilogue.client.client import parts_of
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.client.durable.cancelling import cancel_call, cancel_timer, check_call_exists
from trilogue.client.durable.commits import check_group
from trilogue.client.durable.signalling import signal_call
from trilogue.client.durable.signals import Signal, token_of
from trilogue.client.management import operator_commands
from trilogue.cluster.gateway.responses import JSON, BadRequest, Request, too_large, value_of

BODY_BYTES_MAX: Final = 8 << 10
_RESPONSES: Final = {
    "retry": ("The call is being retried.", "Nothing is failing any more."),
    "skip": ("The call is skipped.", "That call has already ended, or is not failing, hung or suspended."),
    "pause": ("The actor is paused.", "The actor already waits for an operator."),
    "resume": ("The actor has resumed.", "The actor is not paused."),
    "cancel": ("The call is cancelled.", "The call has already begun."),
    "stop": ("The call is stopped. It may still be compensating.", "The call has already ended."),
    "signal": ("The signal is stored.", "The call has already ended."),
    "unschedule": ("The schedule is cancelled.", "The schedule no longer exists."),
}
"""For each action: what to say if it has changed something, and if it has not."""
_ON_CALLS: Final = "cancel", "stop", "signal"


class Action(NamedTuple):
    """An action on one session. `seq` is 0 for a scheduled call, and `key` names a timer or is a signal's key."""

    action: str
    session: str
    group: str
    seq: int
    key: str
    signal: Signal | None


def action_of(request: Request) -> Action:
    """Parse the body of a request. Raises `BadRequest` or `UsageError`."""
    # A page of another site cannot send this type without the browser asking the gateway first.
    if request.headers.get(b"content-type", b"").partition(b";")[0].strip().lower() != JSON.encode():
        raise BadRequest(415, f"an action's Content-Type must be {JSON}")
    if len(request.body) > BODY_BYTES_MAX:
        raise too_large(BODY_BYTES_MAX)
    match value_of(request.body):
        case {"action": str(action), "session": str(session), "group": str(group), **more} if action in _RESPONSES:
            seq, key = more.get("seq") or 0, more.get("key") or ""
            if type(seq) is int and (action in _ON_CALLS) <= seq <= SEQ_MAX and type(key) is str:
                signal = _signal_of(seq, more.get("name"), more.get("value"), key) if action == "signal" else None
                return Action(action, check_session(session), check_group(group), seq, key, signal)
    raise BadRequest(400, f"give the session, its group, an action among {', '.join(_RESPONSES)}, and the seq of a call")


def _signal_of(seq: int, name: object, value: object, key: str) -> Signal:
    """The value stays JSON text, so that its numbers keep all their digits."""
    name = check_name("signal", name)
    if not isinstance(value, str) or (name + value).encode(errors="replace").decode() != name + value:
        raise BadRequest(400, "give the signal's value as JSON text, and use valid Unicode in it and in the name")
    value_of(value.encode())
    return Signal(seq, name, token_of(seq, name, check_key(key)), value)


async def apply(client: Client, wanted: Action) -> dict[str, object]:
    """Apply an action, and return the response. Raises `UsageError`, `VersionMismatch` or `Unavailable`."""
    action, session, group, seq, key, signal = wanted
    if group not in await operator_commands.groups(client):
        raise BadRequest(404, f"there is no app {group}")
    if signal is not None:
        await check_call_exists(parts_of(client).history, session, seq)
        has_changed = await signal_call(parts_of(client), group, session, signal)
    elif action in ("cancel", "stop"):
        has_changed = await cancel_call(parts_of(client), group, session, seq, running=action == "stop")
    elif action == "unschedule":
        has_changed = await cancel_timer(parts_of(client), group, session, key)
    else:
        order = cast(operator_commands.Order, action)
        has_changed = await operator_commands.order(client, group, session, order, seq if order == "skip" else None)
    changed, same = _RESPONSES[action]
    return {"changed": has_changed, "detail": changed if has_changed else same}
