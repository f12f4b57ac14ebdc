"""The commands of docs/operate/cluster.md work as written, on three empty machines. Only the head's address is replaced."""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from installations import ROOT
from local_system.empty_machines import EmptyMachines
from ray_home import quiet_home

pytestmark = pytest.mark.part("clusters")

WHERE = {"# On each machine": (1, 2, 3), "# On the first machine": (1,), "# On the other machines": (2, 3)}
TRILOGUE = "sudo -u trilogue /opt/trilogue/bin/trilogue"


def blocks_of(text):
    return [re.sub(r"(?m)^\$ ", "", block) for block in re.findall(r"```\w*\n(.*?)```", text, re.DOTALL)]


def follow_the_page(machines):
    """Run each block where its first line says. Its input is the previous block's output, which is how the token is pasted."""
    printed = ""
    for block in blocks_of((ROOT / "docs/operate/cluster.md").read_text().replace("10.0.0.1", machines.addresses[1])):
        began_s = time.monotonic()
        with ThreadPoolExecutor() as pool:
            printed, *_ = pool.map(partial(machines.shell, commands=block, typed=f"{printed}\n"), WHERE[block.splitlines()[0]])
        print(f"{block}{printed[-3000:]}\n({time.monotonic() - began_s:.0f} s)")
        quiet_home(machines.file(1, "/var/lib/trilogue-node"))


def test_the_manual_leads_from_three_empty_machines_to_a_plot_a_system_and_a_backup():
    with EmptyMachines(3) as machines:
        machines.prepare()
        follow_the_page(machines)

        assert machines.file(1, "/tmp/scale.png").read_bytes().startswith(b"\x89PNG")
        result = json.loads(machines.file(1, "/tmp/scale.json").read_text())
        assert (result["simulated"], result["rows"][-1]["settings"]["machines"]) == (False, [*machines.addresses.values()])
        assert [*machines.root.glob("disks/*/var/lib/trilogue-node/.local/share/trilogue/bench-*")] == []

        assert machines.shell(3, f"{TRILOGUE} tail greetings --data /var/lib/trilogue").count("hello from machine-") == 3
        for machine in machines.addresses:
            assert {*machines.shell(machine, "ps -o user= -p $(pgrep -d , -f ^ray::StoreActor)").split()} == {"trilogue"}

        timer, *_ = blocks_of((ROOT / "docs/operate/backups.md").read_text().partition("### Regular backups\n")[2])
        machines.shell(2, f"{timer}sudo systemctl start trilogue-backup\n{TRILOGUE} verify --backup /mnt/backups/trilogue")
