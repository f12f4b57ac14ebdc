"""The checker of the messenger benchmark finds each kind of fault, and its rooms have the promised shape."""

import pytest

from trilogue.bench.load.checker import Anomalies
from trilogue.bench.load.inbox import MemberInbox
from trilogue.bench.scenarios.loads.messenger import RoomTable


def message(number, room="tea", seq=None):
    return {"seq": seq or number, "values": [{"room": room, "number": number}]}


def anomalies(inbox, **heads):
    verdict = Anomalies()
    inbox.verify(heads, verdict)
    return verdict.lost, verdict.duplicated, verdict.reordered


@pytest.mark.parametrize(
    ("received", "found"),
    [
        ([message(2), message(3)], (0, 0, 0)),
        ([message(2)], (1, 0, 0)),
        ([message(3)], (1, 0, 0)),
        ([message(2), message(2), message(3)], (0, 1, 0)),
        ([message(1), message(2), message(3)], (0, 1, 0)),
        ([message(3), message(2)], (0, 0, 1)),
        ([message(2, room="coffee"), message(3)], (1, 1, 0)),
        ([message(2, seq=7), message(3)], (1, 1, 0)),
    ],
)
def test_an_inbox_counts_what_differs_from_the_sent_messages(received, found):
    inbox = MemberInbox("ann", {"tea": 1})
    assert inbox.take_row({"session": "tea", "last_seq": 1}) is None
    inbox.take_messages("tea", received)
    assert anomalies(inbox, tea=3) == found


def test_a_missing_room_and_a_strangers_room_are_anomalies():
    inbox = MemberInbox("ann", {"tea": 1})
    inbox.take_row({"session": "coffee", "last_seq": 1})
    assert anomalies(inbox, tea=1, coffee=1) == (1, 1, 0)


def test_a_row_asks_only_for_the_messages_that_are_missing():
    inbox = MemberInbox("ann", {"tea": 1})
    inbox.take_messages("tea", [message(2)])
    assert inbox.take_row({"session": "tea", "last_seq": 5}) == ("tea", 2, 3)


def test_all_members_and_a_tenth_of_them_have_rooms_of_the_same_number_and_size():
    rooms = RoomTable.at_random(300, seed=1)
    assert {len(set(hers)) for hers in rooms.of_each(300)} == {50}
    assert {len(set(members)) for members in rooms.members.values()} == {10}
    assert max(member for hers in rooms.of_each(30) for room in hers for member in rooms.members[room]) == 29
