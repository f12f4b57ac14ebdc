"""The index of grants behaves like a set of pairs."""

import random

from trilogue.actors.protocol.format.grant_index import GrantIndex


def test_each_session_has_the_members_that_were_added_and_not_discarded():
    rng, index, model = random.Random(1), GrantIndex(), {f"room-{k}": set() for k in range(1_000)}
    for room in rng.choices([*model], k=6_000):
        member, action = f"member-{rng.randrange(5)}", rng.choice(["add", "add", "discard"])
        getattr(index, action)(room, member)
        getattr(model[room], action)(member)
    assert {room: index.members_of(room) for room in model} == {room: sorted(members) for room, members in model.items()}
    assert index.members_of("other") == []
