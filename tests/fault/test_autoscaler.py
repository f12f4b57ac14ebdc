"""Ray's autoscaler adds the nodes that workers need, and can release them unless the user has asked for them."""

import json
import textwrap
import time

import pytest

from local_system.autoscaled import IDLE_S, AutoscaledMachines
from local_system.waiting import eventually
from trilogue.actors.protocol.limits import DEFAULT_LIMITS

pytestmark = [pytest.mark.part("clusters"), pytest.mark.long]

GROWTH_S = (DEFAULT_LIMITS.machine_joined_ms + 3 * DEFAULT_LIMITS.machines_look_ms) / 1000
PROGRAM = """
    import os, sys, time, warnings
    from dataclasses import dataclass
    import ray
    from trilogue import App, SyncClient, launch

    app = App("counting")

    @app.actor
    @dataclass
    class Counter:
        count: int = 0

        def add(self) -> int:
            self.count += 1
            return self.count

    def add():
        with SyncClient() as client:
            return client.actor(Counter, "one").add.options(timeout_s=300)()

    def report(*words):
        print("report:", *words)
        sys.stdin.readline()

    ray.init(sys.argv[1], log_to_driver=False)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        system = launch(data=sys.argv[2], partitions=1, copies=2, spare_sessions=0, timeout_s=300)
    report(*(one.message for one in caught))
"""


@pytest.fixture
def machines():
    machines = AutoscaledMachines()
    with machines:
        machines.start_head()
        yield machines
        print(machines.autoscaler_log())


def launched(machines, rest):
    """Start a program that launches a system, and let it continue with `rest`."""
    program = machines.start_program(textwrap.dedent(PROGRAM) + textwrap.dedent(rest))
    assert "copies of each message share 1 machine (10.99.0.1)" in report_of(program)
    resume(program)
    return program


def report_of(program):
    return next(line for line in program.stdout if line.startswith("report:")).removeprefix("report:").strip()


def resume(program):
    print(file=program.stdin, flush=True)


def kept_nodes(machines):
    """Return what `doctor` says about the autoscaler, by machine."""
    output = machines.run(1, "-m", "trilogue.cluster", "doctor", "--json", "--data", str(machines.data)).stdout
    return {one["where"]: one["found"] for one in json.loads(output)["findings"] if one["topic"] == "autoscaler"}


@pytest.mark.fixed
def test_a_node_that_is_added_for_a_task_while_an_app_runs_is_released_afterwards(machines):
    rest = """
        @ray.remote(resources={"rare": 1})
        def work(seconds):
            time.sleep(seconds)

        app.start(workers=2)
        add()
        ray.get(work.remote(0))
        task = work.remote(3600)
        report("the task runs")
        with system, app.start(workers=2):  # Ray places the new workers and the holds while it has both nodes.
            for one in ray.util.list_named_actors(all_namespaces=True):
                if one["name"].startswith(("worker/", "supervisor")):
                    ray.kill(ray.get_actor(**one), no_restart=False)
            report(add())
            ray.cancel(task, force=True)
            report("the task has ended")
            report(add())
    """
    program = launched(machines, rest)
    machines.deliver_node()
    assert report_of(program) == "the task runs"
    resume(program)
    assert report_of(program) == "2"
    time.sleep(GROWTH_S)  # Nothing must happen in the time after which a system grows onto a new machine.
    assert machines.has_ray(2)
    assert kept_nodes(machines) == {"": "the system keeps no node alive that Ray could release"}
    resume(program)
    report_of(program)
    eventually(lambda: not machines.order.exists(), 12 * IDLE_S, "the autoscaler releases the node")
    resume(program)
    assert report_of(program) == "3"


@pytest.mark.fixed
def test_a_worker_gets_the_added_node_that_it_needs_and_doctor_names_that_node(machines):
    rest = """
        with app.start(workers=1, resources={"rare": 1}):
            report(add())
        report("the worker has stopped")

        # Ray must pass over a selector whose nodes are dead, as they are after their machines have restarted.
        from trilogue.cluster.config.placement import GROUP_LABEL
        from trilogue.cluster.autoscaling import ID_LABEL
        from trilogue.cluster.autoscaling import ray_options

        dead = [node["NodeID"] for node in ray.nodes() if not node["Alive"]]
        options = ray_options([{ID_LABEL: dead}, {GROUP_LABEL: ["ray.head.default"]}], or_any=False)
        actor = ray.remote(num_cpus=0, **options)(type("Empty", (), {})).remote()
        report(len(dead), ray.get(actor.__ray_ready__.remote(), timeout=120))
    """
    program = launched(machines, rest)
    machines.deliver_node()
    assert report_of(program) == "1"
    found = eventually(lambda: kept_nodes(machines).get("10.99.0.2"), 6 * IDLE_S, "doctor names the node")
    assert found == "Ray cannot release this node, because it runs workers of counting"
    resume(program)
    report_of(program)
    eventually(lambda: not machines.order.exists(), 12 * IDLE_S, "the autoscaler releases the node")
    resume(program)
    assert report_of(program) == "1 True"


def test_a_worker_returns_after_the_loss_of_its_node_after_a_first_and_after_a_second_deploy(machines):
    rest = """
        for _ in range(2):
            app.start(workers=1, resources={"rare": 1})
            report(add())
            report(add())
    """
    program = launched(machines, rest)
    machines.deliver_node()
    for before, after in ("1", "2"), ("3", "4"):
        assert report_of(program) == before
        machines.lose_node()
        resume(program)
        assert report_of(program) == after
        resume(program)


def test_a_worker_gets_a_new_node_while_the_lasting_one_is_full_and_returns_there_when_it_restarts(machines):
    rest = """
        def worker():
            named = ray.util.list_named_actors(all_namespaces=True)
            [found] = [ray.get_actor(**one) for one in named if one["name"].startswith("worker/")]
            return found

        def ask(question):
            while True:
                try:
                    return ray.get(worker().__ray_call__.remote(question))
                except ray.exceptions.ActorUnavailableError:
                    time.sleep(0.2)

        def address_after_restart():
            former = ask(lambda _: os.getpid())
            ray.kill(worker(), no_restart=False)
            while ask(lambda _: os.getpid()) == former:
                time.sleep(0.2)
            return ask(lambda _: ray.util.get_node_ip_address())

        app.start(workers=1, num_cpus=1)
        # Once this waits for the head's only CPU, it gets that before the restarting worker does.
        rival = ray.remote(num_cpus=1, resources={"node:__internal_head__": 0.001})(type("Rival", (), {})).remote()
        while address_after_restart() == "10.99.0.1":
            pass
        report(add())
        ray.kill(rival)
        while not ray.available_resources().get("CPU"):
            time.sleep(0.2)
        report(address_after_restart())
        report(add())
    """
    program = launched(machines, rest)
    machines.deliver_node()
    assert report_of(program) == "1"
    resume(program)
    assert report_of(program) == "10.99.0.1"
    eventually(lambda: not machines.order.exists(), 12 * IDLE_S, "the autoscaler releases the node")
    resume(program)
    assert report_of(program) == "2"


def test_a_dataset_gets_a_new_node_if_the_node_of_its_store_cannot_read_it(machines):
    rest = """
        from trilogue import read_sessions

        with SyncClient() as client:
            client.send("chat/a", b"hello", sender="ann")
        rival = ray.util.placement_group([{"CPU": 1, "node:__internal_head__": 0.001}])
        ray.get(rival.ready())
        report(read_sessions(sessions=["chat/a"]).count())
    """
    program = launched(machines, rest)
    machines.deliver_node()
    assert report_of(program) == "1"
