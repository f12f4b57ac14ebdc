"""An outbox file that follows its system through a move."""

import re
import shutil

import pytest

from moving import export_to, load
from trilogue.actors.protocol.limits import Limits
from trilogue.client import ConflictingKey, OutboxUnusable, SyncClient
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

SESSIONS = [f"till-{k}" for k in range(8)]


def till(system, folder, **options):
    return SyncClient("ann", address=system.address, token=system.token, outbox=folder / "till.db", **options)


def id_of(system, folder):
    with pytest.raises(OutboxUnusable) as refusal:
        till(system, folder).open()
    [found] = re.findall(r'outbox_moved_to="(.+)"', str(refusal.value))
    return found


def post_to_all(client, body):
    client.post_many([(session, body) for session in SESSIONS], keys=[body.decode(), *[None] * (len(SESSIONS) - 1)])


@pytest.mark.guarantee("G4", "G5", "G10")
@pytest.mark.parametrize(("before", "after"), [(2, 3), (3, 1)])
def test_messages_that_were_stored_without_an_ack_are_not_stored_again(tmp_path, before, after):
    (running := tmp_path / "running").mkdir()
    with TestSystem(partitions=before) as old, TestSystem(partitions=after) as new:
        with till(old, running, limits=Limits(outbox_tidy_ms=600_000)) as client:
            for body in b"acked", b"unacked":
                post_to_all(client, body)
                client.flush()
            killed = shutil.copytree(running, tmp_path / "killed")  # The file has not recorded the last acks yet.
        old.client.send(SESSIONS[1], b"another client")
        export_to(old, tmp_path / "export", last=True)
        with till(old, killed, close_timeout_s=0) as client:
            assert client.waiting == len(SESSIONS)
            post_to_all(client, b"unsent")
        load(new, tmp_path / "export")
        with till(new, killed, outbox_moved_to=id_of(new, killed)) as client:
            post_to_all(client, b"new")
            client.flush()
        for session in SESSIONS:
            between = [b"another client"] * (session == SESSIONS[1])
            assert [one.body for one in new.client.history(session)] == [b"acked", b"unacked", *between, b"unsent", b"new"]


@pytest.mark.guarantee("G5")
@pytest.mark.parametrize("moves", [1, 2])
def test_retries_and_keys_are_recognized_although_their_messages_were_edited_before_the_move(tmp_path, moves):
    (running := tmp_path / "running").mkdir()
    bodies, keys = [b"%d" % k for k in range(7)], [None, None, None, "replaced", "erased", "kept", "late"]
    with TestSystem() as old, TestSystem() as between, TestSystem() as new:
        with till(old, running, limits=Limits(outbox_tidy_ms=600_000)) as client:
            client.send("other", b"acked")
            client.post_many([("room", body) for body in [*bodies, bodies[3]]], keys=[*keys, keys[3]])
            client.flush()
            killed = shutil.copytree(running, tmp_path / "killed")
        for seq in 2, 4:
            old.client.replace("room", seq, b"edited", sender="ann")
            old.client.erase("room", seq + 1)
        targets = [between, new][-moves:]
        export_to(old, tmp_path / "export")
        load(targets[0], tmp_path / "export")
        for seq in 2, 7:
            old.client.replace("room", seq, b"edited between the rounds", sender="ann")
        expected = [(one.body, one.edit) for one in old.client.history("room")]
        for source, target, place in zip([old, between], targets, ["export", "second"], strict=False):
            export_to(source, tmp_path / place, last=True)
            load(target, tmp_path / place)

        with till(new, killed, outbox_moved_to=id_of(new, killed)) as client:
            assert client.flush() is None
        for seq, key in enumerate(keys[3:], 4):
            assert new.client.send("room", bodies[seq - 1], key=key).seq == seq
            for other in b"edited", b"":
                with pytest.raises(ConflictingKey):
                    new.client.send("room", other, key=key)
        assert [(one.body, one.edit) for one in new.client.history("room")] == expected
