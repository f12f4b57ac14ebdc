"""An outbox file that follows its system through a move."""

import re
import shutil

import pytest

from moving import export_to, load
from trilogue.actors.protocol.limits import Limits
from trilogue.client import OutboxUnusable, SyncClient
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
