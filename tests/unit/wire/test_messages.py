"""What the declarations of the messages imply: their tags, their rights, and what a receiver refuses."""

import enum

import msgspec
import pytest

from raw_messages import raw, received
from trilogue import wire
from trilogue.actors.protocol.rights import Rights

EVERY_RIGHT = Rights("eve", read=["*"], write=["*"], trim=["*"], senders=["*"], watch=True)
FOR_TOKENS = {
    "AWAIT", "BULK", "CREDIT", "FACTS", "EDITS", "END_GRANTS", "EXTENTS", "FOLLOW", "HEADS", "HISTORY",
    "HOLDERS", "LIST", "LISTEN", "LOGS", "MARK", "NEWEST", "ORIGIN", "OWN_CALL", "PING", "QUERY", "PAGES", "RELAY", "SCAN",
    "SEEK", "SENT_BY", "NAMES", "STATUS", "SUBMIT", "SUBSCRIBE", "TRIM", "UNSUBSCRIBE", "WHERE", "WITHDRAW", "WRITE",
}  # fmt: skip


def test_each_message_has_its_own_tag_and_each_request_a_type_of_reply():
    kinds = [*wire.declared()]
    assert len({kind.__struct_config__.tag for kind in kinds}) == len(kinds) > 100
    for kind in kinds:
        if issubclass(kind, wire.Request) and kind is not wire.Status:
            with pytest.raises(msgspec.ValidationError):
                wire.value_decoder(kind)(wire.encoder.encode(0.5))


def test_only_these_messages_are_open_to_restricted_tokens():
    assert {kind.label() for kind in wire.declared() if kind.right is not wire.Message.right} == FOR_TOKENS


def test_a_message_that_declares_no_right_is_refused_to_a_token_with_every_right():
    for message in (
        wire.Take(0, 0),
        wire.Frames(1, 1).at(0),
        wire.Names(wire.Among.KNOWN, ""),
        wire.Names(wire.Among.EXISTING, ""),
        wire.Facts(["room"], [wire.Fact.DELETED_UPTO, wire.Fact.LAST]),
        wire.Signal("room", "eve", b"1"),
        wire.Where({}),
    ):
        assert "use the system's own token" in EVERY_RIGHT.refusal(message)


def about(session):
    """Return the messages that name this session, by the right that they need for it."""
    both = ["room", session]
    return {
        "read": [
            wire.History(session, 0, 1), wire.Newest(session, 1), wire.Heads(both), wire.Extents(both),
            wire.Seek(0, both, 0, False, False), wire.Subscribe(1, [(one, 0) for one in both], 1, 1),
            wire.Facts(both, [wire.Fact.DELETED_UPTO]), wire.Facts(both, [wire.Fact.LAST_AT_FRAME], 1),
            wire.Facts(both, [wire.Fact.LAST_TIME]),
            wire.Pages([wire.PageRange(one, 0, 1) for one in both]), wire.Edits(session, 0, None),
            wire.SentBy(session, "ann", 0),
        ],
        "trim": [wire.Trim(session, 1), wire.EndGrants(0, session)],
        "call": [
            wire.Query(session, "g", b"", "", True), wire.OwnCall(session, 1), wire.Await([(one, "g", 1) for one in both]),
        ],
    }  # fmt: skip


@pytest.mark.parametrize(("right", "allows"), [("read", {"read", "call"}), ("write", {"call"}), ("trim", {"trim"})])
def test_a_message_needs_its_right_for_each_session_that_it_names(right, allows):
    rights = Rights("eve", **{right: ["room*"]})
    for session in "room-2", "vault":
        for needed, messages in about(session).items():
            for message in messages:
                assert (not rights.refusal(message)) == (needed in allows and session != "vault"), message


def test_the_edits_of_all_sessions_need_the_right_to_read_all():
    assert "may not list all sessions" in Rights("eve", read=["room"]).refusal(wire.Edits("room", 0, above=0))
    assert not EVERY_RIGHT.refusal(wire.Edits("room", 0, above=0))


@pytest.mark.parametrize(
    "message",
    [
        raw(wire.History, "room", 0), raw(wire.History, "room", True, 1), raw(wire.History, "room", 0, 1, None, 1, "more"),
        raw(wire.History, "room", 0, 1, -1), raw(wire.Credit, 1, 0, 0), raw(wire.Credit, 1, 1 << 32, 1), [999],
        raw(wire.Signal, "room", "ann", bytes(1025)), raw(wire.OwnCall, "A/1", 1, "other:events"), raw(wire.OwnCall, "A/1", 0),
        raw(wire.Append, 0, 1, "w", []), raw(wire.Fence, 0, 1 << 63, "w", ""), raw(wire.Join, 0, 1, "w", "", 1, 1, 5, []),
        raw(wire.CatchUp, ["a", "b"], [0], 1, 1, 1, 0, 0), raw(wire.Pages, [["room", -1, 1, 1]], False, 1, 0, 0),
        wire.Pages([wire.PageRange("room", 0, 1)]),
    ],
)  # fmt: skip
def test_a_message_outside_its_declaration_is_not_decoded(message):
    with pytest.raises(msgspec.ValidationError):
        received(message)


def test_subclasses_of_basic_types_are_sent_as_their_plain_values():
    class Name(str):
        def __str__(self):
            return "another"

    class Seq(int): ...

    class Size(enum.IntEnum):
        PAGE = 7

    assert received(wire.History(Name("room"), Seq(5), Size.PAGE)) == wire.History("room", 5, 7)
