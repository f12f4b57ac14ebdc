"""Builds the console's reports about actors and sessions. Pure.

A few stored bytes can decode to a large value, so the gateway runs these functions in a child process (``heavy_work``).
"""

import base64
import contextlib
from hashlib import blake2b
from itertools import accumulate, islice, takewhile
from typing import Any, Final

from trilogue.actors.protocol.format.body_forms import BodyForm
from trilogue.actors.protocol.format.records import RUN
from trilogue.actors.protocol.globs import Automaton
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.provenance import form_of, form_of_message, shown_time_us, values_of
from trilogue.commits.calls.call_messages import unpack_call
from trilogue.commits.calls.readable import continuation_text
from trilogue.commits.commit import pack
from trilogue.durable.catalogue.entries import Catalogue
from trilogue.durable.catalogue.secret_paths import STATE, ClassSecrets, hide_in_call, hide_shown
from trilogue.durable.management.timeline.building import timeline_of
from trilogue.durable.management.timeline.reading import ActorPast, Page
from trilogue.durable.management.timeline.steps import ShownValue, summary_of, value_of
from trilogue.gateway.auth.access import MemberRights
from trilogue.gateway.calls.call_rights import shown_to
from trilogue.gateway.console.access import ActorRights
from trilogue.gateway.console.whole_values import link_values
from trilogue.gateway.sessions.message_json import needs_text
from trilogue.values.collections.references import SplitState, State
from trilogue.values.collections.stored import EMPTY_DICT, EMPTY_LIST, PUT, SPLICE, Stored, StoredList

VALUE_BYTES_MAX: Final = 4 << 10
STATE_SHOWN_BYTES_MAX: Final = 2 << 20
ITEMS_SHOWN_MAX: Final = 50
ITEMS_SHOWN_BYTES_MAX: Final = 512 << 10


def classes_report(catalogue: Catalogue, rights: MemberRights) -> dict[str, Any]:
    readable, classes = Automaton(rights.read), []
    for name in catalogue.names:
        if readable.may_continue(f"{name}/"):
            one = shown_to(rights, catalogue.described(name))
            methods = {key: it._asdict() for key, it in one.methods.items()}
            classes.append({**one._asdict(), "methods": methods})
    return {"classes": classes}


def version_of(state_field: bytes) -> str:
    """Return a text that changes whenever a commit's state does."""
    return blake2b(state_field, digest_size=8).hexdigest()


def timeline_report(past: ActorPast, limit: int, rights: ActorRights, secrets: ClassSecrets) -> dict[str, Any]:
    """Return what a member may see of a page of an actor's timeline."""
    timeline = rights.timeline(timeline_of(rights.past(past), VALUE_BYTES_MAX))
    for call in (*timeline["entries"], *timeline["schedules"]):
        hide_in_call(call, secrets)
    class_name, _, actor_id = past.page.session.partition("/")
    actor = {"class": class_name, "id": actor_id}
    link_values(timeline["schedules"], "timeline", {**actor, "limit": 1})
    for entry in timeline["entries"]:
        page = {"before": entry["seq"] + 1, "limit": 1} if entry["seq"] else {"before": past.before, "limit": limit}
        link_values(entry, "timeline", {**actor, **page})
    version = version_of(past.commits[-1].state) if rights.has_internals else ""
    is_sleeping = past.present.sleep.wait is not None
    return {**timeline, **actor, **rights._asdict(), "is_sleeping": is_sleeping, "state_version": version}


def abridged(state: State) -> tuple[State, bool]:
    """Return the state with only the last items of its collections, and whether any were left out."""
    if isinstance(state, bytes):
        return state, False
    bytes_max = ITEMS_SHOWN_BYTES_MAX // len(state.collections)
    ends = {number: _end_of(stored, bytes_max) for number, stored in state.collections.items()}
    return SplitState(state.root, {number: end for number, (end, _) in ends.items()}), any(left for _, left in ends.values())


def _end_of(stored: Stored, bytes_max: int) -> tuple[Stored, int]:
    """Return the last items after a note that counts the others, and that count."""
    last: list[Any]
    if isinstance(stored, StoredList):
        length = stored.items.length
        last = [(item,) for item in stored.items.between(max(0, length - ITEMS_SHOWN_MAX), length)][::-1]
    else:
        length = stored.length
        backwards = (entry for page in reversed(stored.pages.values()) for entry in reversed(page.values()))
        last = [*islice(backwards, ITEMS_SHOWN_MAX)]
    count = len([*takewhile(bytes_max.__ge__, accumulate(sum(map(len, item)) for item in last))])
    shown, left = last[:count][::-1], length - count
    note = pack(f"… {left:,} earlier items")
    if isinstance(stored, StoredList):
        return EMPTY_LIST.edited([(SPLICE, 0, 0, [note] * bool(left) + [item for (item,) in shown])]), left
    entries = [(note, pack(None))] * bool(left) + shown
    return EMPTY_DICT.edited([(PUT, [(serial, *entry) for serial, entry in enumerate(entries)])]), left


def state_report(
    version: str, size_bytes: int, state: State | None, is_abridged: bool, secrets: ClassSecrets
) -> dict[str, Any]:
    """Return an actor's state. `state` is None if it was too large to load, and empty if the actor has none."""
    value = ShownValue(omitted_bytes=size_bytes) if state is None else value_of(state, STATE_SHOWN_BYTES_MAX) if state else None
    hide_shown(value, secrets.get(STATE))
    is_whole = value is None or (isinstance(state, bytes) and value.stored is None)  # Collections may hold large arrays.
    return {"version": version, "size_bytes": size_bytes, "state": value, "abridged": is_abridged, "is_whole": is_whole}


def messages_report(page: Page, limit: int, is_actor: bool, secrets: ClassSecrets) -> dict[str, Any]:
    """Return a page of a session's messages. One that is alone on its page is not cut."""
    class_name, _, actor_id = page.session.partition("/")
    messages = [_message(one, len(one.body) if limit == 1 else VALUE_BYTES_MAX) for one in page.messages]
    for call in (one["call"] for one in messages if "call" in one):
        hide_in_call(call, secrets)
    return {
        "session": page.session,
        "first_seq": page.first_seq,
        "last_seq": page.last_seq,
        "class": class_name if is_actor else None,
        "id": actor_id if is_actor else None,
        "messages": messages,
    }


def _message(message: Message, bytes_max: int) -> dict[str, Any]:
    facts = {"seq": message.seq, "at_ms": message.stored_at_us // 1000, "sender": message.sender, "edit": message.edit}
    if (sent_at_ms := shown_time_us(message) // 1000) != facts["at_ms"]:
        facts["sent_at_ms"] = sent_at_ms
    content = _content(message, bytes_max)
    is_cut = len(message.body) > bytes_max and "call" not in content
    return {**facts, "headers": message.headers, "size_bytes": len(message.body), "is_cut": is_cut, **content}


def _content(message: Message, bytes_max: int) -> dict[str, Any]:
    body = message.body
    if "/" in message.session and (call := unpack_call(body)) is not None:
        summary = summary_of(call, VALUE_BYTES_MAX)
        link_values(summary, "messages", {"session": message.session, "before": message.seq + 1, "limit": 1})
        return {"call": {**summary, "detail": summary["detail"] or continuation_text(message)}}
    with contextlib.suppress(UnicodeDecodeError):
        text = body.decode()
        value = value_of(text, bytes_max) if len(body) <= bytes_max and text.lstrip().startswith(("{", "[", '"')) else {}
        form = form_of_message(message) or form_of(RUN, message.sender_id)
        values = values_of(text, form) if "json" in value else None
        # The console shows the stored text of the JavaScript client's values too.
        if values and not needs_text(text, values, BodyForm.POSTED if form == BodyForm.VALUE else form):
            return value
        return {**(value if "json" in value else {}), "text": body[:bytes_max].decode(errors="ignore")}
    return {"base64": base64.b64encode(body[:bytes_max]).decode()}
