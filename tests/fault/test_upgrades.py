"""A running cluster is upgraded to the next version machine by machine, and from the latest release with a stop."""

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import loaded_code
import next_version
import releases
from local_system.machines import Machines, Sender
from local_system.steady_visitor import GATEWAY_PORT, WORKERS
from local_system.system import COMMAND_TIMEOUT_S
from local_system.waiting import eventually
from trilogue.actors.net.handshake import VERSION

pytestmark = [pytest.mark.part("clusters"), pytest.mark.long]

END_ACTORS = """import os; os.system("pkill -9 -f '^ray::(StoreActor|SessionActor|Supervisor)'")"""
DRAINED, NOT_DRAINED = "StoreActor|SessionActor|Supervisor", "Worker|Gateway"


@pytest.fixture
def machines() -> Iterator[Machines]:
    """Three machines, each with trilogue on its own disk, and a system under load."""
    with Machines(3) as machines:
        for machine in machines.addresses:
            next_version.install_today(machines.code(machine))
            machines.start_ray(machine)
        machines.up(1, "--partitions", "2")
        yield machines


def versions(machines: Machines, version_of: Callable[[Any], Any] = lambda actor: actor["version"]) -> dict[str, set[Any]]:
    """Return the versions (by default, wire versions) that run on each machine, or an empty dict if the system is unhealthy."""
    status = machines.status(1)
    if not status or status["missing"] or any(one["state"] != "open" for one in (*status["partitions"], *status["stores"])):
        return {}
    found: dict[str, set[Any]] = {}
    for one in status["actors"].values():
        found.setdefault(host_of(one), set()).add(version_of(one))
    return found


def host_of(actor: dict[str, Any]) -> str:
    return actor["address"].rpartition(":")[0]


def until_upgraded(machines: Machines, upgraded: set[int]) -> None:
    """Wait until the system is healthy and each machine runs its installed version."""
    wanted = {address: {next_version.NEXT if k in upgraded else VERSION} for k, address in machines.addresses.items()}
    eventually(lambda: versions(machines) == wanted, COMMAND_TIMEOUT_S, lambda: f"{wanted}: {machines.status(1)}"[:5000])


@pytest.mark.guarantee("G1", "G2", "G3", "G5")
def test_a_cluster_is_upgraded_machine_by_machine_under_load(machines: Machines) -> None:
    sender, upgraded = Sender(machines, 2), set[int]()
    for machine in (3, 1, 2):
        address = machines.addresses[machine]
        machines.trilogue(machine, "drain", address)
        next_version.install(machines.code(machine))
        machines.trilogue(machine, "drain", "--undo", address)
        upgraded.add(machine)
        until_upgraded(machines, upgraded)
        print(f"machine {machine} upgraded: the longest wait for an ack was {sender.until_acked():.2f} s")
    assert sender.check()["wrong"] == []


@pytest.mark.guarantee("G1", "G2", "G3", "G5")
def test_a_machine_is_upgraded_in_place_by_stopping_its_processes(machines: Machines) -> None:
    sender, upgraded = Sender(machines, 2), set[int]()
    for machine in (3, 1, 2):
        next_version.install(machines.code(machine))
        machines.run(machine, "-c", END_ACTORS)
        upgraded.add(machine)
        until_upgraded(machines, upgraded)
        print(f"machine {machine} upgraded: the longest wait for an ack was {sender.until_acked():.2f} s")
    assert sender.check()["wrong"] == []


def until_installed_code_runs(machines: Machines) -> set[str]:
    """Wait until the system is healthy and each actor runs the code installed on its machine. Return the fingerprints."""
    code = {address: machines.code(machine) for machine, address in machines.addresses.items()}
    wanted = {address: {loaded_code.installed(directory)} for address, directory in code.items()}

    def running() -> dict[str, set[str]]:
        return versions(machines, lambda actor: loaded_code.loaded_by(code[host_of(actor)], actor["pid"]))

    eventually(lambda: running() == wanted, COMMAND_TIMEOUT_S, lambda: f"{wanted}, not {running()}")
    return set().union(*wanted.values())


def replace_drained(machines: Machines, machine: int) -> None:
    machines.trilogue(machine, "drain", machines.addresses[machine])
    next_version.install(machines.code(machine))
    machines.trilogue(machine, "drain", "--undo", machines.addresses[machine])


def kill(machines: Machines, machine: int, pids: list[int]) -> None:
    killed = machines.run(machine, "-c", f"import os\nfor pid in {pids}: os.kill(pid, 9)")
    assert killed.returncode == 0, killed.stderr


@pytest.mark.guarantee("G1", "G2", "G3", "G5")
def test_a_cluster_of_the_latest_release_is_upgraded_with_a_stop() -> None:
    """The steps are those of the manual. Ray keeps running."""
    with Machines(3) as machines:
        for machine in machines.addresses:
            loaded_code.watch(releases.install(releases.LATEST, machines.code(machine)))
            machines.start_ray(machine)
        machines.up(1, "--partitions", "2")
        old = until_installed_code_runs(machines)
        sender, caller = Sender(machines, 2), Sender(machines, 2, "steady_caller")
        sender.until_acked()
        caller.until_acked()
        calls, messages = caller.check(), sender.check()
        assert calls["wrong"] == messages["wrong"] == []
        heads = machines.trilogue(1, "sessions", "--json")

        machines.trilogue(1, "down")
        for machine in machines.addresses:
            next_version.install_today(machines.code(machine))
        machines.up(1)
        assert until_installed_code_runs(machines).isdisjoint(old)
        assert machines.trilogue(1, "sessions", "--json") == heads
        state = json.loads(machines.trilogue(1, "state", "Counter", "all"))
        assert state == {"count": calls["calls"], "total": calls["total"]}
        machines.trilogue(1, "verify")

        machines.trilogue(1, "down")
        for machine in machines.addresses:
            releases.install(releases.LATEST, machines.code(machine))
            with pytest.raises(AssertionError, match="has format 9"):
                machines.up(machine)


def pids_of(machines: Machines, machine: int, ray_classes: str) -> list[int]:
    """Return the processes on a machine whose title names one of these Ray actor classes, such as "A|B"."""
    found = machines.run(machine, "-S", "-c", f"import os; os.execvp('pgrep', ['pgrep', '-f', r'^ray::({ray_classes})\\b'])")
    assert found.returncode in (0, 1), found.stderr
    return [int(pid) for pid in found.stdout.split()]


def until_workers_and_gateway_run_installed_code(machines: Machines) -> set[str]:
    """Wait until the gateway and all workers of both apps run their machines' code. Return the fingerprints."""
    installed = {machine: loaded_code.installed(machines.code(machine)) for machine in machines.addresses}
    running: list[tuple[str, int, str]] = []

    def are_as_installed() -> bool:
        running[:] = [
            (ray_class, machine, loaded_code.loaded_by(machines.code(machine), pid))
            for ray_class in ("Gateway", "Worker")
            for machine in machines.addresses
            for pid in pids_of(machines, machine, ray_class)
        ]
        current = [ray_class for ray_class, machine, code in running if code == installed[machine]]
        return len(current) == len(running) and current == ["Gateway", *["Worker"] * 2 * WORKERS]

    eventually(are_as_installed, COMMAND_TIMEOUT_S, lambda: f"{installed}, not {running}")
    return {code for _, _, code in running}


@pytest.mark.fixed
@pytest.mark.guarantee("G1", "G2", "G3", "G5")
def test_a_system_with_ray_workers_and_a_gateway_is_upgraded_machine_by_machine() -> None:
    """Each upgraded machine deploys the apps again. One app is a module, and the other is shipped from a main program."""
    with Machines(3) as machines:
        for machine in machines.addresses:
            next_version.install_today(machines.code(machine))
            loaded_code.watch(machines.code(machine))
            machines.start_ray(machine)
        app = "--app", "local_system.steady_caller:app", "--workers", str(WORKERS)
        machines.up(1, "--partitions", "1", "--http", str(GATEWAY_PORT), *app)
        deployed = machines.run(1, "-m", "local_system.steady_visitor", "deploy")
        assert deployed.returncode == 0, deployed.stderr
        visitor, old = Sender(machines, 1, "steady_visitor"), {loaded_code.installed(machines.code(1))}
        assert until_workers_and_gateway_run_installed_code(machines) == old

        def replace(machine: int, ray_classes: str) -> None:
            if machine == 3:
                replace_drained(machines, machine)
            else:
                next_version.install(machines.code(machine))
            kill(machines, machine, pids_of(machines, machine, ray_classes if machine == 3 else f"{ray_classes}|{DRAINED}"))

        def deploy(machine: int, *options: str) -> set[str]:
            machines.up(machine, *app, *options)
            deployed = machines.run(machine, "-m", "local_system.steady_visitor", "deploy")
            assert deployed.returncode == 0, deployed.stderr
            return until_workers_and_gateway_run_installed_code(machines)

        def advance(machine: int) -> set[str]:
            print(f"machine {machine} changed: the longest wait for a result was {visitor.until_acked():.2f} s")
            visitor.ask("plans")
            return until_installed_code_runs(machines)

        gateway = "--http", str(GATEWAY_PORT)
        visitor.ask("plans")
        for machine in (3, 1, 2):
            replace(machine, NOT_DRAINED)
            of_workers = deploy(machine, *(gateway if machine == 1 else ()))
            of_system = advance(machine)
        assert of_workers == of_system == {loaded_code.installed(machines.code(1))} != old

        report = visitor.check()
        print(f"{report['calls']} calls were checked")
        assert report["wrong"] == []
