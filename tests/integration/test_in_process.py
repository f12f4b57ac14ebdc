"""`launch(in_process=True)`: a whole system in the program's own process."""

import asyncio
import importlib
import json
import threading
from contextlib import closing
from dataclasses import dataclass
from functools import partial

import psutil
import pytest

from local_system.scripts import DEADLINE_S, Scripts
from local_system.waiting import eventually
from trilogue.actors.config import SessionConfig
from trilogue.actors.protocol.limits import tuned
from trilogue.actors.session.inheritance import Inheritance
from trilogue.client import DirectoryInUse, InvalidSettings, SettingsDiffer, SyncClient
from trilogue.cluster import App, launch

pytestmark = [pytest.mark.part("programs"), pytest.mark.environments("lowest")]

PROGRAM = """
    import sys
    from dataclasses import dataclass
    from trilogue.client import SyncClient
    from trilogue.cluster import App, launch

    app = App("counts")

    @app.actor
    @dataclass
    class Counter:
        n: int = 0

        def add(self) -> int:
            self.n += 1
            return self.n

    cluster = launch(data="data", in_process=True, allow_tmpfs=True)
"""


@pytest.fixture
def scripts(tmp_path):
    with closing(Scripts(tmp_path)) as scripts:
        yield scripts


def start(tmp_path, **options):
    return launch(data=tmp_path / "data", in_process=True, allow_tmpfs=True, **options)


def test_a_program_keeps_its_states_without_ray_or_any_child_process(scripts):
    body = """
        with cluster, app.start(), SyncClient("ann") as client:
            print(client.actor(Counter, "a").add(), client.send("room", b"").copies, "ray" in sys.modules)
            sys.stdin.read()
    """
    first = scripts.start(PROGRAM, body).until("\n")
    assert psutil.Process(first.process.pid).children() == []
    assert first.finish() == "1 1 False\n"
    assert scripts.start(PROGRAM, body).finish() == "2 1 False\n"


def test_a_client_that_is_closed_at_exit_still_delivers_its_messages(scripts, tmp_path):
    body = """
        import atexit
        client = SyncClient("ann").open()
        atexit.register(lambda: print(client.send("room", b"last").seq, len(client.history("room"))))
    """
    assert scripts.start(PROGRAM, body).finish() == "1 1\n"
    assert not (tmp_path / "data" / "run.json").exists()


def test_commands_and_other_programs_reach_the_system_but_cannot_take_it(scripts, tmp_path):
    owner = scripts.start(PROGRAM, 'app.start(); print("ready"); sys.stdin.read()').until("ready")
    assert scripts.command("call", "Counter", "a", "add", "--data", "data").finish() == "1\n"
    status = json.loads(scripts.command("status", "--json", "--data", "data").finish())
    assert (status["ray"], status["partitions"][0]["copies"]) == (None, 1)
    assert "is open" in scripts.command("logs", "--data", "data").finish()
    with SyncClient("bob", address=status["addresses"][0], token=tmp_path / "data" / "token") as client:
        assert client.send("room", b"").seq == 1
    with pytest.raises(DirectoryInUse, match="in use by the running system"):
        start(tmp_path)
    assert "stop that program" in scripts.command("down", "--data", "data").finish(1)
    assert owner.finish() == "ready\n"


def test_shutdown_leaves_no_thread_or_file_open_and_the_data_opens_again(tmp_path):
    def traces():
        threads = {
            one.name for one in threading.enumerate() if one.name.startswith(("trilogue-s", "trilogue-read", "acceptor"))
        }
        return threads, [one.path for one in psutil.Process().open_files() if one.path.startswith(str(tmp_path))]

    before = traces()
    for seq in (1, 2):
        with start(tmp_path) as cluster, SyncClient("ann") as client:
            with start(tmp_path) as again:
                assert again.addresses == cluster.addresses
            assert client.send("room", b"").seq == seq
        assert traces() == before


def test_a_backup_of_three_copies_is_restored_in_one_process(scripts, tmp_path):
    with start(tmp_path, copies=3), SyncClient("ann") as client:
        client.send("room", b"kept")
        scripts.command("backup", "--data", "data", "--to", "backup").finish()
    scripts.command("restore", "backup", "--data", "restored").finish()
    with launch(data=tmp_path / "restored", in_process=True, allow_tmpfs=True), SyncClient() as client:
        assert [one.body for one in client.history("room")] == [b"kept"]


def test_partitions_are_added_while_the_program_runs(tmp_path):
    rooms = [f"room-{k}" for k in range(8)]
    with start(tmp_path), SyncClient("ann") as client:
        assert {client.send(room, b"a").seq for room in rooms} == {1}
        assert len(start(tmp_path, partitions=2, timeout_s=DEADLINE_S).status()["partitions"]) == 2
        assert {client.send(room, b"b").seq for room in rooms} == {2}
    with start(tmp_path), SyncClient() as client:
        assert [[one.body for one in client.history(room)] for room in rooms] == [[b"a", b"b"]] * 8


@pytest.mark.parametrize("forgets_names", [False, True], ids=["correct", "planted bug"])
def test_a_state_with_a_long_name_survives_a_new_writer_between_its_call_and_its_commit(tmp_path, monkeypatch, forgets_names):
    """A commit's session has only a digest of a long name. The simulation of divisions rarely hits this moment."""
    app, name, copy_page, exits = App("long"), "x" * 200, Inheritance._copy_page, []

    @app.actor
    @dataclass
    class Lamp:
        is_on: bool = False

        def switch(self) -> None:
            self.is_on = True

    async def exit_after_the_call(self):
        if self._filter._digests and not exits:
            await self._until(lambda: self._log.committed == self._log.last_index)
            exits.append(True)
            raise AssertionError("killed")
        return await copy_page(self)

    config = partial(SessionConfig, limits=tuned(division_frames_max=1))
    monkeypatch.setattr("trilogue.cluster.control.state.SessionConfig", config)
    monkeypatch.setattr(Inheritance, "_copy_page", exit_after_the_call)
    if forgets_names:
        monkeypatch.setattr(Inheritance, "_note_own_names", lambda _: asyncio.sleep(0))
    with start(tmp_path), SyncClient() as client:
        with app.start():
            client.actor(Lamp, name).switch()
        start(tmp_path, partitions=2, timeout_s=DEADLINE_S)
        assert (exits, app.state(client, f"Lamp/{name}").is_on) == ([True], not forgets_names)


@pytest.mark.parametrize("broken", ["store.actor.StoreActor._decide", "protocol.sequencing.sequencer.Sequencer.committed"])
def test_an_actor_that_fails_is_restarted_and_the_program_goes_on(tmp_path, monkeypatch, broken):
    module, cls, method = broken.rsplit(".", 2)
    owner = getattr(importlib.import_module(f"trilogue.actors.{module}"), cls)
    real, faults = getattr(owner, method), []

    def fail_once(*arguments):
        if faults:
            raise faults.pop()
        return real(*arguments)

    monkeypatch.setattr(owner, method, fail_once)
    with start(tmp_path), SyncClient("ann") as client:
        client.send("room", b"before")
        faults.append(AssertionError("a broken invariant"))
        assert client.send("room", b"after").seq == 2
        assert (faults, [one.body for one in client.history("room")]) == ([], [b"before", b"after"])


def test_status_and_doctor_report_calls_that_have_no_worker(scripts, tmp_path):
    app = App("shop")

    @app.actor
    @dataclass
    class Cart:
        def add(self) -> None: ...

    def unserved():
        return json.loads(scripts.command("status", "--json", "--data", "data").finish()).get("unserved")

    with start(tmp_path), SyncClient("ann") as client:
        app.start().stop()
        assert unserved() is None
        client.actor(Cart, "a").add.start()
        eventually(lambda: unserved() == [{"group": "shop", "waiting": 1}], DEADLINE_S, "the call is reported")
        assert "shop has no worker" in scripts.command("doctor", "--data", "data").finish(1)
        with app.start():
            assert unserved() is None


@pytest.mark.parametrize("option", [{"ray_address": "auto"}, {"on": "disk=ssd"}, {"cpus": 1}])
def test_options_for_ray_are_refused(tmp_path, option):
    with pytest.raises(InvalidSettings, match=f"{next(iter(option))}= applies to Ray"):
        start(tmp_path, **option)


def test_data_whose_stores_are_on_several_machines_is_refused(tmp_path):
    start(tmp_path, copies=2, stores=2).shutdown()
    path = tmp_path / "data" / "cluster.json"
    record = json.loads(path.read_text())
    record["places"]["hosts"]["store-2"] = "10.0.0.2"
    path.write_text(json.dumps(record))
    with pytest.raises(SettingsDiffer, match="start that system on Ray"):
        start(tmp_path)


def test_a_worker_that_stops_leaves_no_task_of_an_unfinished_call_behind(scripts):
    body = """
        import asyncio, gc, threading
        from trilogue import Context

        waits, is_waiting = [], threading.Event()

        @app.actor
        @dataclass
        class Claim:
            async def review(self, ctx: Context) -> list[bool]:
                waits[:] = [asyncio.create_task(ctx.receive(name, bool)) for name in ("ann", "bob")]
                is_waiting.set()
                return [await one for one in asyncio.as_completed(waits)]

        with cluster, SyncClient("ann") as client:
            with app.start():
                handle = client.actor(Claim, "a").review.start()
                is_waiting.wait()
            print([one.done() for one in waits])
            with app.start():
                handle.signal("ann", True)
                handle.signal("bob", True)
                print(handle.result())
    """
    assert scripts.start(PROGRAM, body).finish() == "[True, True]\n[True, True]\n"
