"""Several jobs share one Ray: they find the system, deploy safely, and take nothing from each other."""

import json
import os
import re
import signal
from contextlib import closing
from dataclasses import dataclass

import pytest

from local_system.scripts import DEADLINE_S, Scripts
from local_system.waiting import eventually
from trilogue.client import LaunchError, SyncClient
from trilogue.cluster import App, launch

pytestmark = [pytest.mark.part("programs"), pytest.mark.environments("lowest")]

JOB = """
    import functools, os, sys, threading, typing
    from dataclasses import dataclass
    import ray
    from trilogue.client import SyncClient
    from trilogue.cluster import App, launch

    ray.init(log_to_driver=False)
    SMALL = dict(data="data", name="jobs", copies=1, stores=1, spare_sessions=0, allow_tmpfs=True, timeout_s=300)
"""
WORDS = """
    app, WORDS, Word = App("words"), [f"word-{k}" for k in range(50_000)], typing.NewType("Word", str)

    @functools.cache
    def word(k):
        return Word(WORDS[k]) if k else word(k + 1)

    @app.actor
    @dataclass
    class Speller:
        def ask(self) -> str:
            return f"{word(0)} from {os.getpid()}"

    def ask():
        with SyncClient() as client:
            print(client.actor(Speller, "a").ask.options(timeout_s=300)())
"""


@pytest.fixture
def scripts(users_ray, tmp_path):
    import ray

    with closing(Scripts(tmp_path)) as scripts:
        scripts.environment["RAY_ADDRESS"] = ray.get_runtime_context().gcs_address
        yield scripts


def test_clients_and_commands_find_a_launched_system_through_ray_address(system, scripts):
    program = """
        import sys
        from trilogue.client import SyncClient
        with SyncClient("ann") as client:
            print(client.send("by-ray-address", b"").seq, "ray" in sys.modules)
    """
    assert scripts.start(program).finish() == "1 False\n"
    assert json.loads(scripts.command("status", "--json").finish())["cluster"] == system.status()["cluster"]
    assert "runs no trilogue system" in scripts.command("status", TRILOGUE_NAME="absent").finish(1)


def test_the_address_of_ray_is_compared_by_host_and_port(system):
    import ray

    port = ray.get_runtime_context().gcs_address.rpartition(":")[2]
    for address in ("auto", f"localhost:{port}"):
        assert launch(data=system.data, ray_address=address).token == system.token
    with pytest.raises(LaunchError, match="connected to the Ray at"):
        launch(data=system.data, ray_address=f"192.0.2.1:{port}")


@pytest.mark.long
def test_the_last_job_to_leave_its_block_stops_the_system_and_the_workers(scripts):
    block = """
        with launch(**SMALL), app.start(workers=1):
            ask()
            sys.stdin.read()
            ask()
    """
    first = scripts.start(JOB, WORDS, block).until("word-1")
    second = scripts.start(JOB, WORDS, block).until("word-1")
    first.finish()
    assert "stop that program" in scripts.command("down", "--data", "data").finish(1)
    third = scripts.start(JOB, WORDS, block).until("word-1")
    third.finish()
    worker = int(re.findall(r"from (\d+)", second.finish())[-1])
    eventually(lambda: not os.path.exists(f"/proc/{worker}"), DEADLINE_S, "the last worker has stopped")
    assert not (scripts.folder / "data" / "run.json").exists()


def test_workers_with_large_code_restart_after_their_job_is_killed_and_down_ends_its_system(scripts):
    job = scripts.start(JOB, WORDS, "with launch(**SMALL): app.start(workers=1); ask(); sys.stdin.read()").until("word-1")
    job.kill()
    os.kill(int(re.search(r"from (\d+)", job.output)[1]), signal.SIGKILL)
    assert "word-1 from" in scripts.command("call", "Speller", "a", "ask", "--data", "data", "--timeout", DEADLINE_S).finish()
    assert "stopped" in scripts.command("down", "--data", "data").finish()


def test_a_variable_that_cannot_be_shipped_is_named(system, scripts):
    program = """
        app, POOL = App("unshipped"), {"lock": threading.Lock()}
        app.on("unshipped-*")(lambda event, ctx: POOL)
        app.start(workers=1)
    """
    assert "UsageError: `POOL`, which <lambda> uses, cannot be sent" in scripts.start(JOB, program).finish(1)


def test_classes_of_the_main_script_that_only_callers_name_are_shipped(system, scripts):
    program = """
        import dataclasses, enum
        app, LOCK = App("tills"), threading.Lock()

        @dataclass
        class Payment:
            def describe(self):
                return "cash"

        @dataclass
        class Unshippable:
            def lock(self):
                return LOCK

        class Network(enum.Enum):
            DEBIT = 1

        @dataclass
        class Card(Payment):
            network: "Network"
            issued: "typing.ClassVar[int]" = 0
            earlier: "list[Card]" = dataclasses.field(default_factory=list)

            def describe(self):
                return f"a {self.network.name} card"

        @app.actor
        @dataclass
        class Till:
            def pay(self, payment: "Payment") -> str:
                return payment.describe()

        with app.start(workers=1), SyncClient() as client:
            print(client.actor(Till, "a").pay(Card(Network.DEBIT)))
    """
    assert "a DEBIT card" in scripts.start(JOB, program).finish()


def model(version, fault=None):
    """Return an app that cannot be imported on the nodes, or whose resource fails, if `fault` says so."""
    app = App("model")

    class Missing:
        def __reduce__(self):
            return __import__, ("a_module_that_is_not_there",)

    helper = Missing() if fault == "import" else None

    @app.resource
    def weights():
        if fault == "set-up":
            raise MemoryError("the model is too large")
        return helper

    @app.actor
    @dataclass
    class Model:
        def ask(self) -> tuple[str, int]:
            return version, os.getpid()

    return app, Model


@pytest.mark.long
def test_a_failed_deploy_keeps_workers_that_hold_all_resources_and_any_change_that_fits_completes(system):
    app, cls = model("old")
    with SyncClient() as client, app.start(workers=1, num_cpus=2):
        ask = client.actor(cls, "a").ask.options(timeout_s=DEADLINE_S)
        before = ask()
        with pytest.raises(LaunchError, match="needs its modules"):
            model("new", "import")[0].start(workers=1, num_cpus=2)
        with pytest.raises(LaunchError, match="needs 3 workers with 1 CPU each, and the nodes of this Ray can hold 2"):
            model("new")[0].start(workers=3, num_cpus=1)
        assert ask() == before
        with pytest.raises(LaunchError, match=r"the model is too large$"):
            model("new", "set-up")[0].start(workers=1, num_cpus=2)
        assert ask()[0] == "old"
        model("halves")[0].start(workers=2, num_cpus=1)
        assert ask()[0] == "halves"
        with model("whole")[0].start(workers=1, num_cpus=2):
            assert ask()[0] == "whole"


def test_a_job_does_not_upload_the_data_directory_with_its_project(scripts):
    launch(data=scripts.folder / "data", in_process=True, allow_tmpfs=True).shutdown()
    (scripts.folder / "data" / "notes.txt").touch()
    program = """
        import glob, ray
        ray.init(runtime_env={"working_dir": "."})
        print("copied", ray.get(ray.remote(num_cpus=0)(lambda: glob.glob("data/**", recursive=True)).remote()))
    """
    assert "copied ['data/', 'data/notes.txt']" in scripts.start(program).finish()


def test_ray_workers_serve_a_system_that_runs_in_this_process(system, tmp_path):
    app, cls = model("beside")
    with launch(data=tmp_path / "data", in_process=True, allow_tmpfs=True), app.start(workers=1), SyncClient("ann") as client:
        version, pid = client.actor(cls, "a").ask.options(timeout_s=DEADLINE_S)()
        assert (version, pid == os.getpid(), client.send("room", b"").copies) == ("beside", False, 1)
