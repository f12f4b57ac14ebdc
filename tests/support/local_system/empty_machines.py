"""Test machines on which an operator's commands can create users, install programs and start services.

Each has its own system directories, so the host stays unchanged. `stand_ins/` replaces sudo, systemd and the package index.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from installations import ROOT, copy_source
from local_system.machines import SCRIPT, Machines
from local_system.system import COMMAND_TIMEOUT_S

CHECKOUT = "/home/operator/trilogue"
PATH = "/run/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# The last two lines restore what the mounts may have hidden: Python, and the directory in which `machines.sh` starts a command.
MOUNT = """
mkdir -p etc etc-work run/packages run/interpreter
mount --bind --read-only "$1" run/packages
mount --bind --read-only "$2" run/interpreter
mount -t overlay overlay -o lowerdir=/etc,upperdir=etc,workdir=etc-work /etc
for directory in run opt srv mnt var/lib var/log home root tmp; do
  mkdir -p $directory
  mount --no-canonicalize --rbind $directory /$directory
done
chmod 1777 tmp
[ -e "$2" ] || mount --mkdir --bind /run/interpreter "$2"
mkdir -p "$MACHINES/disk"
"""


def installed_with(*requirements: str) -> set[str]:
    """Return the entries of site-packages that these requirements would install, without those of trilogue itself."""
    waiting, seen = [*map(Requirement, requirements)], set()
    while waiting:
        wanted = waiting.pop()
        for name, extra in {(wanted.name, extra) for extra in ("", *wanted.extras)} - seen:
            seen.add((name, extra))
            needed = map(Requirement, metadata.requires(name) or ())
            waiting += [one for one in needed if one.marker is None or one.marker.evaluate({"extra": extra})]
    names = {name for name, _ in seen} - {"trilogue"}
    return {file.parts[0] for name in names for file in metadata.files(name) or ()} - {"..", "__pycache__"}


class EmptyMachines(Machines):
    """After `prepare`, each machine has Python, and a checkout in a home that other users cannot enter."""

    def prepare(self) -> None:
        """Give each machine its files. Skip the test if the host lacks a program."""
        if not all(shutil.which(name, path=PATH) for name in ("systemd-analyze", "setpriv", "useradd")):
            pytest.skip("NOT TESTED: the installation of services. It requires systemd-analyze, setpriv and useradd")
        dependencies = installed_with("trilogue[http]", "pip", "setuptools")
        borrowed = sysconfig.get_path("purelib"), os.path.realpath(sys.base_prefix)
        for machine in self.addresses:
            self._write_files(machine, dependencies)
            self._script("run", str(machine), "sh", "-ec", MOUNT, "sh", *borrowed)
            self.file(machine, "/run/python").symlink_to(os.path.realpath(sys.executable))

    def file(self, machine: int, path: str) -> Path:
        """Return where the host has this file of the machine."""
        return self.root / "disks" / str(machine) / path.removeprefix("/")

    def shell(self, machine: int, commands: str, typed: str = "") -> str:
        """Run commands that must all succeed in the checkout, with `typed` as their input. Return their standard output."""
        shell = ["env", "-i", "--chdir", CHECKOUT, f"PATH={PATH}", "timeout", str(COMMAND_TIMEOUT_S), "bash", "-ec", commands]
        command = [SCRIPT, "run", str(machine), *shell]
        done = subprocess.run(command, env=self.environment, input=typed, capture_output=True, text=True, umask=0o022)
        assert done.returncode == 0, f"on machine {machine}:\n{commands}\n{done.stdout}{done.stderr}{self._service_logs()}"
        return done.stdout

    def _service_logs(self) -> str:
        return "".join(f"\n{log}:\n{log.read_text()[-2000:]}" for log in self.root.glob("disks/*/var/log/*.service.log"))

    def _write_files(self, machine: int, dependencies: set[str]) -> None:
        checkout = copy_source(self.file(machine, CHECKOUT))
        shutil.copytree(ROOT / "deploy", checkout / "deploy")
        shutil.copy(ROOT / "constraints.txt", checkout)
        checkout.parent.chmod(0o750)
        shutil.copytree(SCRIPT.parent / "stand_ins", self.file(machine, "/run/bin"))
        self.file(machine, "/run/dependencies").mkdir()
        for name in dependencies:
            self.file(machine, f"/run/dependencies/{name}").symlink_to(f"/run/packages/{name}")
        self.file(machine, "/etc").mkdir()
        self.file(machine, "/etc/hosts").write_text(f"127.0.0.1 localhost\n127.0.1.1 machine-{machine}\n")  # As on Debian.
        self.file(machine, "/etc/nsswitch.conf").write_text("hosts: files\n")
