"""Records which trilogue each process has really imported. Two releases may report the same wire version.

`watch` installs this file as `sitecustomize`, so the code under test stays unchanged.
"""

import hashlib
import os
import shutil
import sys
from importlib.machinery import PathFinder
from pathlib import Path


def watch(directory):
    """From now on, processes with `directory` first in their PYTHONPATH record the code that they import."""
    (directory / "loaded").mkdir(parents=True, exist_ok=True)
    shutil.copy(__file__, directory / "sitecustomize.py")


def installed(directory):
    """Return the fingerprint of the trilogue version currently installed in `directory`."""
    return _fingerprint(directory / "trilogue")


def loaded_by(directory, pid):
    """Return the fingerprint of the trilogue version that the process `pid` imported, as of the import.

    It is empty if the process has not imported trilogue yet.
    """
    path = directory / "loaded" / str(pid)
    return path.read_text() if path.exists() else ""


def _fingerprint(package):
    """Only a release has metadata, so it differs from the current code even while their sources are equal."""
    files = [*sorted(package.glob("*/**/*.py")), *package.parent.glob("trilogue-*.dist-info/METADATA")]
    return hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()[:12]


class _Recorder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name == "trilogue.actors" and (spec := PathFinder.find_spec(name, path)):
            (Path(__file__).parent / "loaded" / str(os.getpid())).write_text(_fingerprint(Path(spec.origin).parents[1]))


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _Recorder)
