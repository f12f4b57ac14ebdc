"""The files in `deploy/kuberay` match KubeRay's schema, and their job and their address work on three test machines."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from local_system.machines import JOBS_PORT, SCRIPT, Machines

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
OPERATOR = "github.com/ray-project/kuberay/ray-operator@v1.8.0"
OBJECTS = {one["kind"]: one for one in yaml.safe_load_all((ROOT / "deploy/kuberay/cluster.yaml").read_text())}
DEADLINE_S = 900
BLOCK_THE_PORT = """
import socket, subprocess, sys
blocker = socket.create_server(("", 20000))
job = subprocess.Popen(["bash", "-c", sys.argv[1]], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
for line in job.stdout:
    print(line, end="")
    if "is taken" in line:
        blocker.close()
sys.exit(job.wait())
"""
SEND = """
from trilogue.client import SyncClient
with SyncClient(sender="ann", connect_timeout_s=300) as client:
    print(client.send("room", b"hello").seq)
"""


def strict(schema: Any) -> Any:
    """Refuse unknown fields, as kubectl does."""
    if "properties" in schema:
        properties = {name: strict(one) for name, one in schema["properties"].items()}
        return {"additionalProperties": False, **schema, "properties": properties}
    return {**schema, "items": strict(schema["items"])} if "items" in schema else schema


def test_the_ray_objects_match_the_schema_of_kuberay(tmp_path: Path) -> None:
    if shutil.which("go") is None:
        pytest.skip("NOT TESTED: KubeRay's schema is fetched with `go`, which is not installed")
    environment = {**os.environ, "GOMODCACHE": str(tmp_path), "GOFLAGS": "-modcacherw", "GOTOOLCHAIN": "local"}
    fetch = ["go", "mod", "download", "-json", OPERATOR]
    module = json.loads(subprocess.check_output(fetch, env=environment, cwd=tmp_path, timeout=DEADLINE_S))
    for kind in ("RayCluster", "RayJob"):
        definition = yaml.safe_load(Path(module["Dir"], f"config/crd/bases/ray.io_{kind.lower()}s.yaml").read_text())["spec"]
        [version] = [one for one in definition["versions"] if f"ray.io/{one['name']}" == OBJECTS[kind]["apiVersion"]]
        validator = jsonschema.Draft4Validator(strict(version["schema"]["openAPIV3Schema"]))
        validator.validate(OBJECTS[kind])
        assert not validator.is_valid({**OBJECTS[kind], "spec": {**OBJECTS[kind]["spec"], "misspelt": 1}})


def send_by_name(machines: Machines, address: str, ready: list[int]) -> int:
    """Send a message from machine 2, where the Service's name resolves to the machines `ready`. Return its seq."""
    hosts, settings = machines.root / "hosts", machines.root / "host.conf"
    hosts.write_text("".join(f"{machines.addresses[k]} {OBJECTS['Service']['metadata']['name']}\n" for k in ready))
    settings.write_text("multi on\n")
    variables = [f"RESOLV_HOST_CONF={settings}", f"TRILOGUE_ADDRESS={address}", f"TRILOGUE_TOKEN_FILE={machines.data}/token"]
    with_hosts = ["unshare", "-m", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', hosts]
    command = [SCRIPT, "run", "2", *with_hosts, "env", "-u", "XDG_STATE_HOME", *variables, sys.executable, "-c", SEND]
    return int(subprocess.check_output(command, env=machines.environment, timeout=DEADLINE_S))


def test_the_job_repeats_a_failed_start_and_the_address_works_without_the_head() -> None:
    service = OBJECTS["Service"]
    address = ",".join(f"{service['metadata']['name']}:{one['port']}" for one in service["spec"]["ports"])
    with Machines(3, jobs=True) as machines:
        machines.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        machines.environment["RAY_gcs_rpc_server_reconnect_timeout_s"] = "600"  # As KubeRay sets it for workers.
        for machine in (1, 2, 3):
            machines.start_ray(machine)
        entrypoint = OBJECTS["RayJob"]["spec"]["entrypoint"].replace("/var/lib/trilogue", shlex.quote(str(machines.data)))
        # KubeRay puts the entrypoint into a shell command like this one.
        submit = f"ray job submit --address http://{machines.addresses[1]}:{JOBS_PORT} -- {entrypoint} ;"
        done = machines.run(1, "-c", BLOCK_THE_PORT, submit, timeout_s=DEADLINE_S)
        assert done.returncode == 0, done.stdout
        assert "port 20000 on 0.0.0.0 is taken" in done.stdout
        assert send_by_name(machines, address, [3, 2, 1]) == 1
        machines.off(1)
        assert send_by_name(machines, address, [3, 2]) == 2
