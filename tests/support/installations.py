"""Installs a copy of the source into a new virtual environment, without a package index."""

import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

ROOT = Path(__file__).parents[2]
PROGRAM = """
import inspect, trilogue
from trilogue import App, Client, Context
print(trilogue.__file__, inspect.getfile(App), sep="\\n")
"""


def copy_source(tree: Path) -> Path:
    """Copy what a build needs, so that it leaves no files in the checkout. Return `tree`."""
    for folder in tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-dir"].values():
        shutil.copytree(ROOT / folder, tree / folder, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tree)
    return tree


class Environment:
    """Has the current environment's packages, except an editable trilogue: Python reads no .pth files in an added folder."""

    def __init__(self, folder: Path) -> None:
        venv.create(folder, symlinks=True)
        self._python = folder / "bin" / "python"
        packages = folder / "lib" / f"python{sys.version_info.major}.{sys.version_info.minor}" / "site-packages"
        (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
        self.files_in_site_packages = [packages / "trilogue/__init__.py", packages / "trilogue/cluster/app.py"]

    def install(self, *arguments: str | Path) -> None:
        options = "--no-index --no-deps --no-build-isolation --no-compile --ignore-installed --disable-pip-version-check"
        self._run("-m", "pip", "install", *options.split(), *arguments)

    def source_files(self, cwd: Path) -> list[Path]:
        """Import from the root package in `cwd`. Return the real paths of that package and of the module of `App`."""
        return [Path(line).resolve() for line in self._run("-c", PROGRAM, cwd=cwd).splitlines()]

    def _run(self, *arguments: str | Path, cwd: Path | None = None) -> str:
        done = subprocess.run([self._python, *arguments], cwd=cwd, capture_output=True, text=True, timeout=900)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout
