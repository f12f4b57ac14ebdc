"""The files in `deploy/` are consistent with the project and each other: versions, commands, paths, disks and names.

`tests/fault/test_kuberay.py` applies them to a real API server, and runs their pods.
"""

import json
import re
import runpy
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

from trilogue import App
from trilogue.actors.release import RELEASE
from trilogue.cli.main import app
from trilogue.cluster.autoscaling import scaling_in

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
TEXT = "\n".join(path.read_text() for path in sorted(DEPLOY.rglob("*")) if path.is_file() and path.suffix != ".pyc")
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def objects(folder: Path = DEPLOY) -> Iterator[dict[str, Any]]:
    """Yield the Kubernetes objects in the manifests below the folder."""
    for path in sorted(path for path in folder.rglob("*.yaml") if "kuberay" in str(path.relative_to(DEPLOY))):
        for document in yaml.safe_load_all(path.read_text()):
            yield from document["items"] if document["kind"] == "List" else [document]


def named(kind: str) -> dict[str, Any]:
    """Return the objects of one kind by name."""
    return {one["metadata"]["name"]: one for one in objects() if one["kind"] == kind}


def pods() -> list[dict[str, Any]]:
    """Return the pod templates of the Ray cluster, starting with the head's."""
    spec = named("RayCluster")["trilogue"]["spec"]
    return [group["template"]["spec"] for group in (spec["headGroupSpec"], *spec["workerGroupSpecs"])]


def test_deleting_the_objects_in_the_folder_of_manifests_keeps_the_disks() -> None:
    assert {one["kind"] for one in objects(DEPLOY / "kuberay")} & {"PersistentVolumeClaim", "RayCluster"} == {"RayCluster"}
    assert len(named("PersistentVolumeClaim")) == len(pods())


def test_versions_in_the_deployment_files_match_the_project() -> None:
    [ray] = set(re.findall(r"(?:rayproject/ray:|ray(?:\[\w+\])?==|rayVersion: )([\d.]+)", TEXT))
    [needed] = [one for one in map(Requirement, PROJECT["dependencies"]) if one.name == "ray"]
    assert needed.specifier.contains(ray)
    [(major, minor)] = set(re.findall(r"rayproject/ray:[\d.]+-py(\d)(\d+)", TEXT))
    assert SpecifierSet(PROJECT["requires-python"]).contains(f"{major}.{minor}")
    assert set(re.findall(r"trilogue[:-](\d+\.[\d.]*\d)", TEXT + (ROOT / "README.md").read_text())) == {RELEASE}


def test_container_file_copies_all_sources_of_the_package() -> None:
    text = (DEPLOY / "Dockerfile").read_text()
    copied = {name for line in re.findall(r"^COPY (?:--\S+ )*(.+) \S+$", text, re.MULTILINE) for name in line.split()}
    folders = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-dir"].values()
    assert copied == {"pyproject.toml", PROJECT["readme"], *PROJECT["license-files"], *folders, "${APP}"}
    [folder] = re.findall(r"^ARG APP=(.+)$", text, re.MULTILINE)
    assert isinstance(runpy.run_path(str(ROOT / folder / "app.py"))["app"], App)


def test_the_ray_up_cluster_file_matches_the_ray_schema() -> None:
    ray = find_spec("ray")
    assert ray is not None
    assert ray.origin is not None
    schema = json.loads((Path(ray.origin).parent / "autoscaler" / "ray-schema.json").read_text())
    jsonschema.validate(yaml.safe_load((DEPLOY / "ray-up.yaml").read_text()), schema)


def test_the_autoscaler_of_the_ray_up_cluster_releases_no_machine_so_all_of_them_get_stores() -> None:
    assert not scaling_in(yaml.safe_load((DEPLOY / "ray-up.yaml").read_text())).releases


def test_trilogue_commands_in_the_deployment_files_use_only_existing_options() -> None:
    commands = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    lines = re.findall(r"^(?:Exec\w+=\S+/|\s*until )trilogue ([^;\n]+)", TEXT, re.MULTILINE)
    for name, *arguments in map(shlex.split, lines):
        commands[name].make_context(name, arguments)  # This raises for an unknown option.
    assert sorted(line.split()[0] for line in lines) == ["backup", "down", "node", "up", "up", "up"]


def test_each_store_pod_has_its_own_group_disk_and_zone_and_only_one_may_be_evicted() -> None:
    groups = named("RayCluster")["trilogue"]["spec"]["workerGroupSpecs"]
    assert {group[number] for group in groups for number in ("replicas", "minReplicas", "maxReplicas")} == {1}
    claims = [pod["volumes"][0]["persistentVolumeClaim"]["claimName"] for pod in pods()]
    assert sorted(claims) == sorted(named("PersistentVolumeClaim"))
    zones = [group["labels"]["ray.io/availability-zone"] for group in groups]
    assert [*dict.fromkeys(pod["nodeSelector"]["topology.kubernetes.io/zone"] for pod in pods()[1:])] == zones
    assert named("PodDisruptionBudget")["trilogue"]["spec"]["minAvailable"] == len(groups) - 1


def test_other_worker_groups_get_no_stores_clients_or_disruption_budget() -> None:
    stores = {"ray.io/cluster": "trilogue", "trilogue": "store"}
    head, *others = pods()
    assert " --on trilogue=store " in head["containers"][0]["args"][0]
    assert named("Service")["trilogue"]["spec"]["selector"] == stores
    assert named("PodDisruptionBudget")["trilogue"]["spec"]["selector"] == {"matchLabels": stores}
    for pod in others:
        [apart] = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        assert apart["labelSelector"] == {"matchLabels": stores}


def test_the_manual_gives_clients_the_ports_of_a_name_that_resolves_to_every_pod() -> None:
    service = named("Service")["trilogue"]["spec"]
    assert service["clusterIP"] == "None"
    assert "ray.io/node-type" not in service["selector"]
    address = ",".join(f"trilogue:{one['port']}" for one in service["ports"])
    assert f"`TRILOGUE_ADDRESS={address}`" in (ROOT / "docs/operate/kubernetes.md").read_text()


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
    assert (
        backup["ExecStart"]
        == system["ExecReload"].replace(" up ", " backup ") + " --to ${BACKUP_TO} --keep-for ${BACKUP_KEEP_FOR}"
    )
    assert backup["Environment"] == "BACKUP_KEEP_FOR=7d"
    assert backup["User"] == system["User"]
    assert settings("trilogue-backup.timer")["WantedBy"] == "timers.target"
