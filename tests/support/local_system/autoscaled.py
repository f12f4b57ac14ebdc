"""A Ray cluster with Ray's own autoscaler. Machine 1 is the head, and machine 2 joins while work needs the resource "rare"."""

import json
import subprocess
import sys
import textwrap
from unittest import mock

from local_system.machines import OBJECT_STORE_BYTES, SCRIPT, Machines
from local_system.waiting import eventually

HEAD_ID = "f" * 51 + "00000"  # The fake provider's name for the head.
IDLE_S = 10


class AutoscaledMachines(Machines):
    def __init__(self) -> None:
        super().__init__(2)
        self.order = self.root / "order.json"

    def start_head(self) -> None:
        provider = {
            "type": "external",
            "module": "local_system.ordering_provider.OrderingProvider",
            "order": str(self.order),
            **dict.fromkeys(("use_node_id_as_ip", "disable_node_updaters", "disable_launch_config_check"), True),
        }
        rare = {"CPU": 1, "rare": 1, "object_store_memory": OBJECT_STORE_BYTES}
        commands = ("initialization", "setup", "head_setup", "worker_setup", "head_start_ray", "worker_start_ray")
        config = {
            "cluster_name": "test",
            "provider": provider,
            "auth": {},
            "file_mounts": {},
            "cluster_synced_files": [],
            "max_workers": 1,
            "idle_timeout_minutes": IDLE_S / 60,
            "head_node_type": "ray.head.default",
            "available_node_types": {
                "ray.head.default": {"resources": {"CPU": 1}, "node_config": {}, "max_workers": 0},
                "rare": {"resources": rare, "node_config": {}, "min_workers": 0, "max_workers": 1},
            },
            **{f"{name}_commands": [] for name in commands},
        }
        (path := self.root / "autoscaler.yaml").write_text(json.dumps(config))
        variables = {"RAY_FAKE_CLUSTER": "1", "RAY_enable_autoscaler_v2": "1", "AUTOSCALER_UPDATE_INTERVAL_S": "1"}
        variables["RAY_health_check_timeout_ms"] = "4000"  # Ray then notices a lost node sooner.
        with mock.patch.dict(self.environment, variables, RAY_CLOUD_INSTANCE_ID=HEAD_ID, RAY_NODE_TYPE_NAME="ray.head.default"):
            self.start_ray(1, f"--autoscaling-config={path}")

    def autoscaler_log(self) -> str:
        """Return the end of the autoscaler's output."""
        logs = (self.root / "disks" / "1" / "ray").glob("session_2*/logs/monitor.*")
        lines = [line for path in logs for line in path.read_text().splitlines() if "legacy field" not in line]
        return "\n".join(lines[-60:])

    def deliver_node(self) -> None:
        """Wait until the autoscaler orders a node, and start that on machine 2."""
        eventually(self.order.exists, 12 * IDLE_S, "the autoscaler orders a node")
        with mock.patch.dict(self.environment, json.loads(self.order.read_text())):
            self.start_ray(2)

    def lose_node(self) -> None:
        """Cut the power of machine 2, and start a new node there once the autoscaler has ordered another one."""
        former = self.order.read_text()
        self.off(2)
        self.on(2, is_new=True)
        eventually(lambda: self._ordered() not in ("", former), 30 * IDLE_S, "the autoscaler orders another node")
        self.deliver_node()

    def _ordered(self) -> str:
        try:
            return self.order.read_text()
        except FileNotFoundError:
            return ""

    def start_program(self, source: str) -> subprocess.Popen[str]:
        """Start a Python program on the head's machine, with pipes. It ends with that machine at the latest."""
        (path := self.root / "program.py").write_text(textwrap.dedent(source))
        command = [SCRIPT, "run", "1", sys.executable, "-u", path, self.ray_address, self.data]
        return subprocess.Popen(command, env=self.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
