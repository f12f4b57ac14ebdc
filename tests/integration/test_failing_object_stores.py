"""Backups, restores and exports through a proxy that fails: in front of moto, and in the long tests in front of SeaweedFS."""

import re
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections import Counter
from functools import partialmethod

import pytest

from backed_up import in_process
from backed_up.in_process import fill, restored, started
from failing_s3 import CUT, LOST_RESPONSE, FailingProxy, seaweedfs, url_of
from local_system.ports import unused_port
from local_system.waiting import eventually
from trilogue.cli import main as cli
from trilogue.data_tools.external_files import file_trees

trilogue, back_up = in_process.trilogue, in_process.back_up


@pytest.fixture(scope="module")
def seaweedfs_port(tmp_path_factory):
    with seaweedfs(tmp_path_factory.mktemp("seaweedfs")) as port:
        yield port


@pytest.fixture(params=["moto", pytest.param("seaweedfs", marks=pytest.mark.long)])
def proxy(request, s3):
    moto_port = int(re.search(r"1:(\d+)", s3.url)[1])
    with FailingProxy(moto_port if request.param == "moto" else request.getfixturevalue("seaweedfs_port")) as proxy:
        proxy.url = url_of(proxy.server_port, uuid.uuid4().hex)
        yield proxy


def uploaded_bytes(proxy):
    return sum(size for method, _, size in proxy.passed if method == "PUT")


def fail_each_kind_once(proxy, fault):
    """Fail the first request of each method for each kind of file, more often than Arrow itself repeats it."""
    counts = Counter()

    def fail(method, path):
        kind = method, *re.findall(r"manifest|journal|part-|_writing", path.rpartition("/")[2])[:2]
        counts[kind] += 1
        return fault if counts[kind] <= 2 else None

    proxy.fault = fail


def give_requests(monkeypatch, **bounds):
    requests = file_trees.ObjectStoreRequests
    monkeypatch.setattr(requests, "__init__", partialmethod(requests.__init__, **bounds))


@pytest.mark.parametrize("fault", [pytest.param(503, marks=pytest.mark.long), LOST_RESPONSE])
def test_every_request_of_a_backup_a_restore_and_an_export_may_fail(trilogue, back_up, proxy, capsys, monkeypatch, fault):
    give_requests(monkeypatch, pause_s_min=0.01)
    export = proxy.url.replace("?", "-export?")
    with started("data") as client:
        client.send("erased", b"text")
        sent = fill(client, "room", 15, 100_000)
        back_up(proxy.url)
        client.erase("erased", 1)
        fail_each_kind_once(proxy, fault)
        assert cli.run(["backup", "--data", "data", "--to", proxy.url]) == 0
        said = capsys.readouterr().err
        assert ("is retried for another 15 minutes" in said, "works again" in said, "fake" in said) == (True, True, False)
        assert [path for _, path, _ in proxy.passed if "uploads" in path] == []  # No upload can stay unfinished.
        fail_each_kind_once(proxy, fault)
        assert trilogue("export", "--data", "data", "--to", export)["messages"] == 16
        assert trilogue("verify", "--data", "data", "--export", export)["ok"]
    fail_each_kind_once(proxy, fault)
    assert restored(trilogue, proxy.url) == sent


def test_a_run_that_gives_up_leaves_its_pieces_to_the_next_one(trilogue, back_up, proxy, monkeypatch):
    give_requests(monkeypatch, outage_s=0)
    with started("data", partitions=2) as client:
        client.send("room", b"secret")
        # With one message in each frame, the sizes of the pieces do not depend on timing.
        sent = [b"", *(fill(client, "room", 1, 100_000)[0] for _ in range(80))]
        proxy.fault = lambda *_: 503 if uploaded_bytes(proxy) > 6_000_000 else None
        assert "cannot write" in back_up(proxy.url, fails=True)
        proxy.fault = lambda *_: None
        client.erase("room", 1)
        assert back_up(proxy.url)["bytes"] < 3_000_000
    assert trilogue("verify", "--backup", proxy.url)["ok"]
    assert restored(trilogue, proxy.url) == sent


@pytest.mark.parametrize(
    ("command", "number"),
    [
        (["backup", "--data", "data", "--to"], signal.SIGTERM),
        pytest.param(["export", "--data", "data", "--to"], signal.SIGINT, marks=pytest.mark.long),
        pytest.param(["restore", "--data", "new"], signal.SIGINT, marks=pytest.mark.long),
    ],
)
def test_a_signal_ends_a_command_whose_request_hangs(back_up, proxy, command, number):
    """The request stays unanswered until the command has ended, and Arrow would wait longer for it than this test does."""
    hangs, released = threading.Event(), threading.Event()

    def hang(method, path):
        if hangs.is_set() or (method in ("GET", "PUT") and re.search("journal|part-", path)):
            hangs.set()
            released.wait()
            return CUT
        return None

    with started("data") as client:
        if command[0] == "restore":
            back_up(proxy.url)
        fill(client, "room", 3)
        proxy.fault = hang
        program = "import signal; from trilogue.cli.main import main; signal.signal(2, signal.SIG_DFL); main()"
        with subprocess.Popen([sys.executable, "-c", program, *command, proxy.url], stderr=subprocess.PIPE) as process:
            try:
                eventually(hangs.is_set, 120, "the request arrives")
                process.send_signal(number)
                _, said = process.communicate(timeout=25)
            finally:
                process.kill()
                released.set()
    assert (process.returncode, b"interrupted while" in said, b"Traceback" in said) == (130, True, False)


def test_a_store_that_never_responds_or_that_refuses_is_not_waited_for(trilogue, proxy, monkeypatch):
    give_requests(monkeypatch, first_response_s=0)
    proxy.fault = lambda *_: 403
    for url in (url_of(unused_port(), "typo"), proxy.url):
        said = trilogue("verify", "--backup", url, fails=True)
        assert ("cannot list" in said, "is retried" in said) == (True, False)


@pytest.mark.long
def test_an_outage_of_three_minutes_is_waited_out_with_few_requests(trilogue, back_up, seaweedfs_port):
    refused_at = []

    def fail(*_):
        if uploaded_bytes(proxy) < 4_000_000 or (refused_at and time.monotonic() > refused_at[0] + 180):
            return None
        refused_at.append(time.monotonic())
        return 503 if len(refused_at) % 4 < 2 else CUT

    with FailingProxy(seaweedfs_port) as proxy:
        url, proxy.fault = url_of(proxy.server_port, "outage"), fail
        with started("data") as client:
            sent = fill(client, "room", 80, 100_000)
            back_up(url)
        assert 10 < len(refused_at) < 60
        assert uploaded_bytes(proxy) < 8_500_000
        assert restored(trilogue, url) == sent
