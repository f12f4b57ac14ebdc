"""The files in `deploy/` fit the project, and each other: versions, commands, paths, disks and names.

KubeRay's schema has a megabyte and is not here. `docs/operations.md` says what the files were tried with.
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
from trilogue.cluster.commands.cli import app

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
TEXT = "\n".join(path.read_text() for path in sorted(DEPLOY.rglob("*")) if path.is_file())
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def objects() -> Iterator[dict[str, Any]]:
    """What Kubernetes is told to make."""
    for path in sorted(DEPLOY.glob("kuberay/*.yaml")):
        for document in yaml.safe_load_all(path.read_text()):
            yield from document["items"] if document["kind"] == "List" else [document]


def named(kind: str) -> dict[str, Any]:
    """name -> object, of one kind."""
    return {one["metadata"]["name"]: one for one in objects() if one["kind"] == kind}


def pods() -> list[dict[str, Any]]:
    """The pod templates of the Ray cluster, the head's first."""
    spec = named("RayCluster")["trilogue"]["spec"]
    return [group["template"]["spec"] for group in (spec["headGroupSpec"], *spec["workerGroupSpecs"])]


def test_versions_that_these_files_name_are_those_of_the_project() -> None:
    [ray] = set(re.findall(r"(?:rayproject/ray:|ray(?:\[\w+\])?==|rayVersion: )([\d.]+)", TEXT))
    [needed] = [one for one in map(Requirement, PROJECT["dependencies"]) if one.name == "ray"]
    assert needed.specifier.contains(ray)
    [(major, minor)] = set(re.findall(r"rayproject/ray:[\d.]+-py(\d)(\d+)", TEXT))
    assert SpecifierSet(PROJECT["requires-python"]).contains(f"{major}.{minor}")
    assert set(re.findall(r"trilogue[:-](\d[\d.]*\d)", TEXT + (ROOT / "README.md").read_text())) == {RELEASE}


def test_container_file_copies_all_that_the_package_is_built_from() -> None:
    text = (DEPLOY / "Dockerfile").read_text()
    copied = {name for line in re.findall(r"^COPY (?:--\S+ )*(.+) \S+$", text, re.MULTILINE) for name in line.split()}
    folders = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-dir"].values()
    assert copied == {"pyproject.toml", PROJECT["readme"], *PROJECT["license-files"], *folders}


def test_cluster_file_for_ray_up_fits_rays_schema() -> None:
    ray = find_spec("ray")
    assert ray is not None
    assert ray.origin is not None
    schema = json.loads((Path(ray.origin).parent / "autoscaler" / "ray-schema.json").read_text())
    jsonschema.validate(yaml.safe_load((DEPLOY / "ray-up.yaml").read_text()), schema)


def test_trilogue_commands_in_these_files_have_options_that_exist() -> None:
    commands = typer.main.get_command(app).commands  # type: ignore[attr-defined]
    lines = re.findall(r"^(?:Exec\w+=\S+/|\s*entrypoint: )trilogue (.+)$", TEXT, re.MULTILINE)
    for name, *arguments in map(shlex.split, lines):
        commands[name].make_context(name, arguments)  # raises for an option that is none
    assert sorted(line.split()[0] for line in lines) == ["down", "up", "up"]


def test_each_pod_with_stores_is_alone_in_its_group_and_has_a_disk_and_a_node_of_its_own() -> None:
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


def test_rays_head_finds_its_redis_server() -> None:
    address = named("RayCluster")["trilogue"]["spec"]["gcsFaultToleranceOptions"]["redisAddress"]
    [(name, service)] = named("Service").items()
    assert address == f"{name}:{service['spec']['ports'][0]['port']}"
    assert service["spec"]["selector"] == named("StatefulSet")[name]["spec"]["template"]["metadata"]["labels"]


def test_the_service_restarts_after_a_clean_exit_of_the_raylet():
    unit = (Path(__file__).parents[2] / "deploy/trilogue.service").read_text()
    assert [line for line in unit.splitlines() if line.startswith("Restart=")] == ["Restart=always"]
