"""A system on three test machines, under the verified load of ``steady_user``."""

import time

from local_system.gateway import SECRET
from local_system.machines import Sender, copies_are_apart
from local_system.steady_user import GATEWAY_PORT
from local_system.system import COMMAND_TIMEOUT_S
from local_system.waiting import eventually

HEAD, NODES, OUTSIDE = 1, (1, 2, 3), 4


class NodeCluster:
    """Three nodes, as the manual starts them, with two workers and three gateways. A fourth machine uses them."""

    def __init__(self, machines, *, has_ray=False):
        self.machines = machines
        if not has_ray:
            self.start_nodes(NODES)
        self.up()
        machines.copy_addresses(OUTSIDE, source=2)
        self.user = Sender(machines, OUTSIDE, "steady_user")
        self.until_whole("the start")

    def start_nodes(self, nodes, head=""):
        machines = self.machines
        for machine in nodes:
            machines.start_node(machine, head)
        eventually(
            lambda: all(machines.has_joined(machine, head) for machine in nodes),
            COMMAND_TIMEOUT_S,
            lambda: "\n".join(machines.node_log(machine, head) for machine in nodes),
        )

    def up(self):
        machines = self.machines
        http = self._http_options()
        app = "--app", "local_system.steady_caller:app", "--workers", "2"
        started = self.command(
            2, "up", "--ray-address", machines.ray_address, "--timeout", "600", "--partitions", "2", *http, *app
        )
        assert started.returncode == 0, started.stderr
        self.warnings = started.stderr
        for machine in (1, 3):
            self.start_gateway(machine)

    def _http_options(self):
        (key := self.machines.root / "key").write_text(SECRET)
        return "--http", f"0.0.0.0:{GATEWAY_PORT}", "--http-key", str(key), "--http-certificate", "off"

    def start_gateway(self, machine):
        self.machines.trilogue(machine, "up", *self._http_options())

    def command(self, machine, *arguments):
        return self.machines.run(machine, "-m", "trilogue.cluster", *arguments, "--data", str(self.machines.data))

    def is_whole(self):
        if not copies_are_apart(self.machines, OUTSIDE):
            return False
        if not (status := self.machines.status(OUTSIDE)):
            return False
        workers = {name for one in status["actors"].values() for name in one.get("workers", {}).get("steady", ())}
        gateways = [one for one in status["gateways"] if one["state"] == "open"]
        return status["ray"]["answers"] and len({name.partition(":")[0] for name in workers}) == 2 and len(gateways) == 3

    def until_whole(self, after):
        began_s = time.monotonic()
        eventually(self.is_whole, COMMAND_TIMEOUT_S, lambda: self.command(OUTSIDE, "status").stdout)
        took_s = time.monotonic() - began_s
        waits_s, late_s = self.user.waits()
        waits = " ".join(f"{wait_s:.1f}" for wait_s in waits_s.values())
        print(f"{after}: whole after {took_s:.0f} s; longest waits {waits} s; the user lagged {late_s:.1f} s")

    def raylets(self, *machines):
        return [self.machines.pids(machine, "raylet") for machine in machines]

    def boot(self, machine):
        self.machines.on(machine)
        self.machines.start_node(machine)
