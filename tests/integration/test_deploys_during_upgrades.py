"""While some nodes have the previous release, an app's workers run only on the upgraded ones."""

import os
import subprocess
import sys

import pytest

import releases
from ray_home import quiet_home
from trilogue.cluster.on_ray.head import OWN_RAY_ENVIRONMENT

pytestmark = pytest.mark.part("programs")

PROGRAM = """
import os, sys
from dataclasses import dataclass
from unittest import mock

import ray
from ray.cluster_utils import Cluster
from trilogue import App, SyncClient, launch

app = App("shop")

@app.actor
@dataclass
class Basket:
    def node(self) -> str:
        return ray.get_runtime_context().get_node_id()

cluster = Cluster()
try:
    small = dict(num_cpus=1, object_store_memory=80_000_000, node_ip_address="127.0.0.1")
    upgraded = cluster.add_node(include_dashboard=False, **small)
    ray.init(address=cluster.address, log_to_driver=False)
    with launch(data="data", copies=1, stores=1, spare_sessions=0, allow_tmpfs=True, timeout_s=200):
        with mock.patch.dict(os.environ, PYTHONPATH=sys.argv[1]):
            cluster.add_node(**small)
        app.start(workers=3)  # Ray spreads them over both nodes.
        with SyncClient() as client:
            nodes = {client.actor(Basket, str(id)).node() for id in range(20)}
        print("only upgraded:", nodes == {upgraded.node_id})
finally:
    ray.shutdown()
    cluster.shutdown()
"""


@pytest.mark.parametrize("release", [releases.V0_9])
def test_workers_start_on_the_upgraded_node(release, tmp_path, tmp_path_factory):
    """Only a release with an earlier wire version is avoided."""
    released = releases.install(release, tmp_path_factory.mktemp("released"))
    environment = os.environ | OWN_RAY_ENVIRONMENT | {"HOME": quiet_home(tmp_path)}
    command = [sys.executable, "-c", PROGRAM, released]
    done = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert "only upgraded: True" in done.stdout, done.stderr
    assert "avoids the nodes that are not upgraded yet" in done.stderr
