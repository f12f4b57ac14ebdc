"""A system that the first release spread over three machines is migrated by `trilogue up`, on each machine."""

import json

import pytest

import next_version
import releases
from local_system.machines import Machines

pytestmark = pytest.mark.long


def test_stores_on_three_machines_are_migrated_and_keep_their_messages():
    with Machines(3) as machines:
        for machine in machines.addresses:
            releases.install(releases.FIRST, machines.code(machine))
            machines.start_ray(machine)
        machines.up(1, "--partitions", "2", "--stores", "3", "--spread", "--listen", "0.0.0.0:0")
        for k in range(4):
            machines.trilogue(1, "send", f"room-{k}", f"written by the first release {k}")
        for machine in machines.addresses:
            machines.off(machine)
        for machine in machines.addresses:
            releases.uninstall(machines.code(machine))
            next_version.install_today(machines.code(machine))
            machines.on(machine)
            machines.start_ray(machine)

        machines.up(1)

        for k in range(4):
            assert f"written by the first release {k}" in machines.trilogue(2, "tail", f"room-{k}")
        report = json.loads(machines.trilogue(3, "verify", "--json"))
        assert (report["ok"], report["counts"]["messages"]) == (True, 4)
        stores = [actor for actor in machines.status(1)["actors"].values() if actor["role"] == "store"]
        assert [store["frames_filled"] for store in stores if store["name"] <= "store-3"] == [0, 0, 0]
