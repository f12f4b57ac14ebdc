"""However a program posts and ends, each message is stored, or waits in an outbox file, or its failure was reported."""

import contextlib
import json
import random
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import ending_program
from ending_program import ENDINGS, TAKEN_KEY, Plan
from seeds import seed
from sizes import sizes
from trilogue import SyncClient, launch
from trilogue.client import ConflictingKey
from trilogue.cluster import Cluster

pytestmark = pytest.mark.part("gate")

SITUATIONS = [(fault, has_file) for fault in ("none", "refusals", "outage") for has_file in (False, True)]


@pytest.fixture(scope="module")
def system(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with launch(in_process=True, data=tmp_path_factory.mktemp("data"), listen="127.0.0.1:0", allow_tmpfs=True) as cluster:
        yield cluster


def counted_in(text: str, pattern: str) -> int:
    return sum(map(int, re.findall(pattern, text)))


def check(system: Cluster, folder: Path, ending: str, rng: random.Random, fault: str, has_file: bool) -> None:
    name = f"{folder.name}-{rng.getrandbits(40)}"
    sessions = [f"{name}-{k}" for k in range(3)]
    access = {"address": system.address, "token": system.token}
    outbox = {"outbox": str(folder / f"{name}.db")} if has_file else {}
    with SyncClient("bob", **access) as reader, socket.socket() as nobody:
        for session in sessions:
            reader.send(session, b"taken", key=TAKEN_KEY)
        options = access | outbox
        if fault == "outage":  # A client without a file must reach the system to open, so it only gets no time to close.
            nobody.bind(("127.0.0.1", 0))
            options |= {"close_timeout_s": 1e-6} | ({"address": f"127.0.0.1:{nobody.getsockname()[1]}"} if has_file else {})
        plan = Plan(ending, rng.getrandbits(32), sessions, 0.0 if fault == "none" else 0.1, rng.random() < 0.3, options)
        command = [sys.executable, ending_program.__file__, json.dumps(plan)]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
        story = f"{fault}, {plan}\n{ended.stderr}"
        reported = counted_in(ended.stdout, r"told (\d+)")
        if ended.returncode:
            lines = {*ended.stderr.splitlines()}  # An error may be both logged and printed.
            failures = max((counted_in(line, r"^(\d+) failures? that") for line in lines), default=0)
            unsent = max((counted_in(line, r"(\d+) messages? (?:was|were) not acked") for line in lines), default=0)
            assert failures or unsent, story
            reported += failures + unsent
        if has_file:
            with contextlib.ExitStack() as stack:
                successor = stack.enter_context(SyncClient(**access, **outbox))
                assert fault == "outage" or not successor.waiting, story
                try:
                    successor.flush()
                except ConflictingKey as error:
                    reported += counted_in(error.__notes__[0], r"^(\d+) failures? that")
        stored = [message.body.decode() for session in sessions for message in reader.history(session, after=1)]
    posted = re.findall(r"posted (\d+)", ended.stdout)
    assert posted, story
    assert len(stored) == len({*stored} & {*posted}), story
    if fault == "outage" and not has_file:  # An unsent message may be stored too.
        assert len(posted) - len(stored) <= reported, story
    else:
        assert len(posted) - len(stored) == reported, story
    assert fault != "none" or (ended.returncode, reported) == (0, 0), story


@pytest.mark.sampled("programs", every=2)
@pytest.mark.parametrize("ending", ENDINGS)
@sizes("runs", ci=2, long=13)
def test_no_post_is_lost_in_silence(system: Cluster, tmp_path: Path, ending: str, runs: int) -> None:
    rng = random.Random(f"{seed()} {ending}")
    situations = [("refusals", False), *rng.sample(SITUATIONS, len(SITUATIONS)) * 2]
    for fault, has_file in situations[:runs]:
        check(system, tmp_path, ending, rng, fault, has_file)
