"""Parses and applies an operator's action in the console."""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple, cast

from trilogue.actors.protocol.ids import check_session
from trilogue.client import Client
from trilogue.client.client import parts_of
from trilogue.client.commit_io.cancelling import cancel_call, cancel_timer
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.commits.calls.continuations import Choice, choice_of
from trilogue.commits.commit import check_group
from trilogue.durable.management import operator_commands
from trilogue.gateway.responses import JSON, BadRequest, Request, value_of

BODY_BYTES_MAX: Final = 8 << 10
_RESPONSES: Final = {
    "retry": ("The call is being retried.", "Nothing is failing any more."),
    "skip": ("The call is skipped.", "That call has already ended, or is not failing, hung or suspended."),
    "pause": ("The actor is paused.", "The actor already waits for an operator."),
    "resume": ("The actor is unpaused.", "The actor is not paused."),
    "cancel": ("The call is cancelled.", "The call has already begun."),
    "stop": ("The call has got its stop. The timeline shows what it compensates.", "The call has already ended."),
    "unschedule": ("The schedule is cancelled.", "The schedule no longer exists."),
}
"""For each action: what to say if it has changed something, and if it has not."""
_CANCELLATIONS: Final = "cancel", "stop"


class Action(NamedTuple):
    """An action on one session. `seq` is 0 for a scheduled call, and `key` names a timer."""

    action: str
    session: str
    group: str
    seq: int
    key: str
    choice: Choice | None = None  # Of a retry.


def json_body(request: Request, bytes_max: int) -> object:
    # A page of another site cannot send this type without the browser asking the gateway first.
    if request.headers.get(b"content-type", b"").partition(b";")[0].strip().lower() != JSON.encode():
        raise BadRequest(415, f"an action's Content-Type must be {JSON}")
    if len(request.body) > bytes_max:
        raise BadRequest(413, f"an action's request has {bytes_max} bytes at most")
    return value_of(request.body)


def choice_in(body: Mapping[Any, object]) -> Choice | None:
    if (name := body.get("choice")) not in (None, "anyway", "afresh"):
        raise BadRequest(400, "the choice must be anyway or afresh")
    return choice_of(anyway=name == "anyway", afresh=name == "afresh")


def action_of(request: Request) -> Action:
    match json_body(request, BODY_BYTES_MAX):
        case {"action": str(action), "session": str(session), "group": str(group), **more} if action in _RESPONSES:
            seq, key = more.get("seq") or 0, more.get("key") or ""
            if type(seq) is int and (action in _CANCELLATIONS) <= seq <= SEQ_MAX and type(key) is str:
                return Action(
                    action, check_session(session), check_group(group), seq, key, choice_in(more) if action == "retry" else None
                )
    raise BadRequest(400, f"give the session, its app, an action among {', '.join(_RESPONSES)}, and the seq of a call")


async def apply(client: Client, wanted: Action) -> dict[str, object]:
    action, session, group, seq, key, choice = wanted
    if group not in await operator_commands.groups(client):
        raise BadRequest(404, f"there is no app {group}")
    if action in _CANCELLATIONS:
        has_changed = await cancel_call(parts_of(client), group, session, seq, running=action == "stop")
    elif action == "unschedule":
        has_changed = await cancel_timer(parts_of(client), group, session, key)
    else:
        order = cast(operator_commands.Order, action)
        meant = seq if order == "skip" or choice is not None else None
        has_changed = await operator_commands.order(client, group, session, order, meant, choice=choice)
    changed, same = _RESPONSES[action]
    return {"changed": has_changed, "detail": changed if has_changed else same}
