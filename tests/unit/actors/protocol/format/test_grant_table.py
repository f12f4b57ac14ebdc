"""A member's grants are read correctly, whatever the order in which changes, snapshots and trims were stored."""

import random

import pytest

from trilogue.actors.protocol.format.grants import GrantTable, PartialGrant, change_bodies, grants_session
from trilogue.actors.protocol.sequencing.mutations import APPEND, Mutation

pytestmark = pytest.mark.quick


def read(log: list[bytes], trimmed: int) -> GrantTable:
    table = GrantTable(trimmed)
    for body in log[trimmed:]:
        table.take(body)
    table.complete()
    return table


@pytest.mark.parametrize("seed", range(20))
def test_interleaved_and_abandoned_compactions_change_no_grant(seed):
    choices, model, log, trimmed = random.Random(seed), {}, [], 0
    compactions: list[tuple[int, list[bytes]]] = []
    follower, partial = GrantTable(), [PartialGrant("read", 3), PartialGrant("write", 3), PartialGrant("write", 7)]
    for _ in range(400):
        step = choices.random()
        if step < 0.35:
            session, level = choices.choice("abcdefg"), choices.choice(["read", "write", None, *partial])
            model[session] = level
            log += change_bodies({session: level})
        elif step < 0.45:
            table = read(log, trimmed)
            compactions.append((table.upto, table.snapshot(sessions_max=2)))
        elif compactions:
            upto, bodies = one = compactions.pop(choices.randrange(len(compactions)))
            if not bodies:
                trimmed = max(trimmed, upto)
            elif step < 0.97:
                log.append(bodies.pop(0))
                compactions.append(one)
        for body in log[follower.upto :]:
            follower.take(body)
        assert read(log, trimmed).levels == follower.levels == {name: level for name, level in model.items() if level}
    assert trimmed


def test_anything_but_a_change_is_ignored():
    junk = [b"", b"\xff", b"[]", b'{"read": "a"}', b'{"write": [1, ["a"], "~read/bob"]}', b'{"read": ["a"], "upto": "x"}']
    assert read([*junk, b'{"read": ["b"]}'], 0).levels == {"b": "read"}


def test_a_full_system_takes_revocations_but_no_grants():
    revocation, grant = change_bodies({"a": "read", "b": None})
    sessions = grants_session("ann"), grants_session("ann"), "room"
    mutations = [
        Mutation(name, APPEND, body=body) for name, body in zip(sessions, (revocation, grant, revocation), strict=True)
    ]
    assert [one.adds_content for one in mutations] == [False, True, True]
