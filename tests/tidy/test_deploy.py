"""The files in `deploy/` are consistent with the project and each other: versions, commands, paths, disks and names.

`tests/fault/test_kuberay.py` checks them against KubeRay's schema, and runs their commands.
"""

from __future__ import annotations

import json
import re
import shlex
import tomllib
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import jsonschema
import typer.main
import yaml
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from trilogue.actors.release import RELEASE
from trilogue.cli.main import app

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
TEXT = "\n".join(path.read_text() for path in sorted(DEPLOY.rglob("*")) if path.is_file())
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def objects() -> Iterator[dict[str, Any]]:
    """Yield the Kubernetes objects in the manifests."""
    for path in sorted(DEPLOY.glob("kuberay/*.yaml")):
        for document in yaml.safe_load_all(path.read_text()):
            yield from document["items"] if document["kind"] == "List" else [document]


def named(kind: str) -> dict[str, Any]:
    """Return the objects of one kind by name."""
    return {one["metadata"]["name"]: one for one in objects() if one["kind"] == kind}


def pods() -> list[dict[str, Any]]:
    """Return the pod templates of the Ray cluster, starting with the head's."""
    spec = named("RayCluster")["trilogue"]["spec"]
    return [group["template"]["spec"] for group in (spec["headGroupSpec"], *spec["workerGroupSpecs"])]


def test_versions_in_the_deployment_files_match_the_project() -> None:
    [ray] = set(re.findall(r"(?:rayproject/ray:|ray(?:\[\w+\])?==|rayVersion: )([\d.]+)", TEXT))
    [needed] = [one for one in map(Requirement, PROJECT["dependencies"]) if one.name == "ray"]
    assert needed.specifier.contains(ray)
    [(major, minor)] = set(re.findall(r"rayproject/ray:[\d.]+-py(\d)(\d+)", TEXT))
    assert SpecifierSet(PROJECT["requires-python"]).contains(f"{major}.{minor}")
    assert set(re.findall(r"trilogue[:-](\d[\d.]*\d)", TEXT + (ROOT / "README.md").read_text())) == {RELEASE}


def test_container_file_copies_all_sources_of_the_package() -> None:
    text = (DEPLOY / "Dockerfile").read_text()
    copied = {name for line in re.findall(r"^COPY (?:--\S+ )*(.+) \S+$", text, re.MULTILINE) for name in line.split()}
    folders = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-dir"].values()
    assert copied == {"pyproject.toml", PROJECT["readme"], *PROJECT["license-files"], *folders}


def test_the_ray_up_cluster_file_matches_the_ray_schema() -> None:
    ray = find_spec("ray")
    assert ray is not None
    assert ray.origin is not None
    schema = json.loads((Path(ray.origin).parent / "autoscaler" / "ray-schema.json").read_text())
    jsonschema.validate(yaml.safe_load((DEPLOY / "ray-up.yaml").read_text()), schema)


def test_trilogue_commands_in_the_deployment_files_use_only_existing_options() -> None:
    commands = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    lines = re.findall(r"^(?:Exec\w+=\S+/|\s*entrypoint: .*?)trilogue ([^;\n]+)", TEXT, re.MULTILINE)
    for name, *arguments in map(shlex.split, lines):
        commands[name].make_context(name, arguments)  # This raises for an unknown option.
    assert sorted(line.split()[0] for line in lines) == ["backup", "down", "node", "up", "up", "up"]


def test_each_store_pod_has_its_own_worker_group_disk_and_node() -> None:
    groups = named("RayCluster")["trilogue"]["spec"]["workerGroupSpecs"]
    assert {group[number] for group in groups for number in ("replicas", "minReplicas", "maxReplicas")} == {1}
    claims = [volume["persistentVolumeClaim"]["claimName"] for pod in pods() for volume in pod["volumes"]]
    assert sorted(claims) == sorted(named("PersistentVolumeClaim"))
    for pod in pods():
        [apart] = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        assert apart["labelSelector"]["matchLabels"] == {"ray.io/cluster": "trilogue"}
        [mount] = pod["containers"][0]["volumeMounts"]
        assert f"--data {mount['mountPath']} " in named("RayJob")["trilogue-up"]["spec"]["entrypoint"]
        assert {"name": "RAY_worker_niceness", "value": "0"} in pod["containers"][0]["env"]


def test_the_ray_head_points_to_its_redis_server() -> None:
    address = named("RayCluster")["trilogue"]["spec"]["gcsFaultToleranceOptions"]["redisAddress"]
    name = address.partition(":")[0]
    service = named("Service")[name]
    assert address == f"{name}:{service['spec']['ports'][0]['port']}"
    assert service["spec"]["selector"] == named("StatefulSet")[name]["spec"]["template"]["metadata"]["labels"]


def test_the_manual_gives_clients_the_ports_of_a_name_that_resolves_to_every_pod() -> None:
    service = named("Service")["trilogue"]["spec"]
    assert service["clusterIP"] == "None"
    assert "ray.io/node-type" not in service["selector"]
    address = ",".join(f"trilogue:{one['port']}" for one in service["ports"])
    assert f"`TRILOGUE_ADDRESS={address}`" in (ROOT / "docs/operations.md").read_text()


def test_the_manual_deletes_redis_only_after_the_ray_cluster() -> None:
    """One `kubectl delete` would remove all its files' objects at once."""
    commands = re.findall(r"kubectl delete ([^`#\n]+)", (ROOT / "docs/operations.md").read_text())
    files = [names for command in commands if (names := re.findall(r"kuberay/(\S*)", command))]
    assert files == [["cluster.yaml"], ["redis.yaml"]]


def test_the_service_restarts_after_a_clean_exit_of_the_raylet():
    unit = (Path(__file__).parents[2] / "deploy/trilogue.service").read_text()
    assert [line for line in unit.splitlines() if line.startswith("Restart=")] == ["Restart=always"]


def test_the_service_outlives_a_failure_of_up_only_if_the_system_runs():
    lines = (ROOT / "deploy/trilogue.service").read_text().splitlines()
    settings = dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))
    assert settings["ExecStart"] == f"-{settings['ExecReload']}"
    assert settings["ExecStartPost"].startswith("/bin/sh -c 'pgrep")
    assert settings["TimeoutStartSec"] == "infinity"


def test_the_backup_service_uses_the_program_the_user_and_the_data_of_the_system():
    def settings(name):
        lines = (DEPLOY / name).read_text().splitlines()
        return dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))

    system, backup = settings("trilogue.service"), settings("trilogue-backup.service")
    assert backup["ExecStart"] == system["ExecReload"].replace(" up ", " backup ") + " --to ${BACKUP_TO}"
    assert backup["User"] == system["User"]
    assert settings("trilogue-backup.timer")["WantedBy"] == "timers.target"
