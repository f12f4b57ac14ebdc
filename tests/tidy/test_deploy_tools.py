"""systemd and Ray's launcher accept the files in `deploy/`, in each combination that the manual describes. Nothing starts."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[2]
RAY_UP = yaml.safe_load((ROOT / "deploy/ray-up.yaml").read_text())
BACKUP = ("trilogue-backup.service", "trilogue-backup.timer")
LAUNCHER_CHECKS = """
import yaml
from ray.autoscaler._private.commands import warn_about_bad_start_command
from ray.autoscaler._private.util import prepare_config, validate_config
with open("deploy/ray-up.yaml") as file:
    cluster = prepare_config(yaml.safe_load(file))
validate_config(cluster)
warn_about_bad_start_command(cluster["head_start_ray_commands"])
"""


class UnitFolder:
    """A directory that stands for a machine's /etc, /opt and home."""

    def __init__(self, root):
        self.root, self.units = root, root / "etc/systemd/system"
        self.units.mkdir(parents=True)
        (root / "etc/default").mkdir()

    def copy(self, *names):
        for name in names:
            shutil.copy(ROOT / "deploy" / name, self.units)

    def run(self, command, **variables):
        """Run a command that writes files below /etc."""
        command = command.replace("sudo ", "").replace(" /etc/", f" {self.root}/etc/")
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.root), "USER": "ubuntu", **variables}
        subprocess.run(["bash", "-eo", "pipefail", "-c", command], cwd=ROOT, env=environment, check=True)

    def verify(self, *installations):
        """Assert that systemd has no complaint, if trilogue is installed only in these directories."""
        if not shutil.which("systemd-analyze"):
            pytest.skip("NOT TESTED: the units. That requires systemd-analyze")
        for installation in installations:
            (self.root / installation / "bin").mkdir(parents=True, exist_ok=True)
            (self.root / installation / "bin/trilogue").touch(0o755)
        for unit in self.units.iterdir():
            unit.write_text(re.sub(r"(=-?)/opt/", rf"\1{self.root}/opt/", unit.read_text()))
        done = subprocess.run(["systemd-analyze", "verify", "--man=no", *self.units.iterdir()], capture_output=True, text=True)
        # An unknown setting is only a warning. The host's own units may have warnings too.
        assert (done.returncode, [line for line in done.stderr.splitlines() if "trilogue" in line]) == (0, [])


@pytest.fixture
def machine(tmp_path):
    return UnitFolder(tmp_path)


@pytest.mark.parametrize("backup", [(), BACKUP], ids=["alone", "with backups"])
@pytest.mark.parametrize("service", ["trilogue.service", "trilogue-node.service"])
def test_systemd_accepts_the_units_of_one_machine_and_of_a_node(machine, service, backup):
    machine.copy(service, *backup)
    machine.verify("opt/trilogue")


def test_systemd_accepts_the_units_during_and_after_a_move_to_another_ray(machine):
    machine.copy("trilogue-node.service", *BACKUP)
    for command in re.findall(r"(?m)^\$ (sed .* deploy/.*)", (ROOT / "docs/operate/ray.md").read_text()):
        machine.run(command)
    machine.verify("opt/trilogue", "opt/trilogue-2")
    (machine.units / "trilogue-node.service").unlink()
    shutil.rmtree(machine.root / "opt/trilogue")
    assert {unit.name for unit in machine.units.iterdir()} == {"trilogue-node-2.service", *BACKUP}
    machine.verify("opt/trilogue-2")


def test_systemd_accepts_the_units_that_ray_up_installs(machine):
    [target] = [target for target, source in RAY_UP["file_mounts"].items() if source == "deploy"]
    shutil.copytree(ROOT / "deploy", machine.root / target.removeprefix("~/"))
    machine.run(RAY_UP["setup_commands"][-1])
    assert {unit.name for unit in machine.units.iterdir()} == {"trilogue-node.service", *BACKUP}
    assert all("\nUser=ubuntu\n" in unit.read_text() for unit in machine.units.glob("*.service"))
    machine.verify("trilogue")


def test_the_checks_of_ray_up_print_no_warning():
    done = subprocess.run([sys.executable, "-c", LAUNCHER_CHECKS], cwd=ROOT, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr


@pytest.mark.parametrize(("role", "own"), [("head", "RAY_enable_autoscaler_v2"), ("worker", "RAY_CLOUD_INSTANCE_TYPE_NAME")])
def test_ray_up_gives_the_service_its_head_and_the_variables_of_the_autoscaler_but_no_token(machine, role, own):
    head, passed = RAY_UP["provider"]["head_ip"], dict.fromkeys(("RAY_CLOUD_INSTANCE_ID", "RAY_NODE_TYPE_NAME", own), "1")
    machine.run(RAY_UP[f"{role}_start_ray_commands"][0], RAY_HEAD_IP=head, RAY_AUTH_TOKEN="secret", **passed)
    lines = (machine.root / "etc/default/trilogue-node").read_text().splitlines()
    options = {"OPTIONS": f"--autoscaling-config={machine.root}/ray_bootstrap_config.yaml"} if role == "head" else {}
    assert dict(line.split("=", 1) for line in lines if not line.startswith("#")) == {"HEAD": head, **passed, **options}
