"""`make golden RELEASE=<commit>`: run that commit's code from the git history, and pack the files that it writes."""

import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
from hashlib import sha256
from pathlib import Path

from make_golden_javascript import write_storages

import golden
import releases
from local_system.system import directory_on_disk
from ray_home import quiet_home

PARTS = ("data", "outbox", "export", "backup", "divided", "divided-export", "grants-export", "states-export")
PARTS += ("left", "receiving", "move-export", "arrived")


def run_scenario(commit, scratch):
    """Run the scenario with the release's code, and return the directory of the files that it wrote."""
    root = scratch / "files"
    root.mkdir()
    code = releases.install(commit, scratch / "code")
    clock = golden.clock(scratch / "clock", golden.WRITTEN_AT_S)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("TRILOGUE_", "RAY_"))}
    environment["PYTHONPATH"] = os.pathsep.join(map(str, (code, clock, Path(golden.__file__).parent)))
    environment |= {"HOME": quiet_home(scratch), "XDG_STATE_HOME": str(scratch / "state"), "RAY_USAGE_STATS_ENABLED": "0"}
    environment["LOGNAME"] = "operator"  # A command sends under the user's name.
    scenario = Path(__file__).with_name("golden_scenario.py")
    subprocess.run([sys.executable, scenario, "store", root], env=environment, check=True)
    return root


def without_home(manifest):
    """Replace the host and the directory that a backup's manifest names. Its checksum covers them."""
    fields = json.loads(manifest)
    if "home" not in fields:
        return manifest
    del fields["sha256"]
    fields["home"] = "golden-host:data"
    return json.dumps(fields | {"sha256": sha256(json.dumps(fields).encode()).hexdigest()}).encode()


def pack(root, part, to):
    """Pack the files of one part, without owners, times, Ray's logs, Ray's secret or the path of `root`."""
    with tarfile.open(to, "w:xz") as archive:
        for path in sorted((root / part).rglob("*")):
            if not path.is_file() or path.is_relative_to(root / part / "logs"):
                continue
            content = golden.TOKEN.encode() if path.name == "ray_token" else path.read_bytes()
            if path.match("store-1/manifest-*.json"):
                content = without_home(content)
            elif path.suffix == ".json":
                content = content.replace(bytes(root), golden.ROOT.encode())
            assert bytes(root.parent) not in content, f"{path} names its directory"
            member = tarfile.TarInfo(str(path.relative_to(root)))
            member.size, member.mode = len(content), path.stat().st_mode & 0o777
            archive.addfile(member, io.BytesIO(content))


def main():
    if len(sys.argv) != 2 or not sys.argv[1]:
        sys.exit("Name the released commit: make golden RELEASE=<commit>")
    commit = (
        releases.git("rev-parse", "--short=7", "--verify", "--end-of-options", f"{sys.argv[1]}^{{commit}}").decode().strip()
    )
    target = golden.FOLDER / commit
    if target.exists():
        sys.exit(f"{target} exists already. The golden files of a release never change.")
    scratch = directory_on_disk("trilogue-golden-")
    try:
        root, packed = run_scenario(commit, scratch), scratch / "packed"
        packed.mkdir()
        for part in PARTS:
            if (root / part).exists():
                pack(root, part, packed / f"{part}.tar.xz")
        shutil.copy(root / "expected.json", packed)
        shutil.copytree(packed, target)
    finally:
        shutil.rmtree(scratch)
    print(f"Wrote {target}. Commit it: the gate opens it from now on.")
    write_storages(commit)


if __name__ == "__main__":
    main()
