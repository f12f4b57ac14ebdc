"""The source code of released commits, taken from the git history."""

import runpy
import shutil
import subprocess
import tomllib
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
FIRST = "fd2d941"
PREVIOUS = "8c22d5b"
"""The last release without durable actors, headers, batches, patterns, imports and retention rules."""
V0_2 = "df470a4"
"""The last release without change logs, shares, divisions, cancelled calls and the rules for restricted callers."""
V0_3 = "59baefb"
"""The commit that wrote the golden files of version 0.3.0."""
V0_4 = "3c221a7"
"""Version 0.4.0."""
V0_4_GOLDEN = "f3e58c6"
"""The ancestor of version 0.4.0 that wrote its golden files. It has the same stored formats."""
V0_5_WITHOUT_BUNDLES = "a61e637"
"""An ancestor of version 0.5.0 with index format 9, which has golden files of its own."""
V0_5 = "da7c7e2"
"""Version 0.5.0, with index format 10."""
V0_6 = "e8dc598"
"""Version 0.6.0."""
V0_7 = "04bdfd5"
"""The ancestor of version 0.7.0 (e8dfdb2) that wrote its golden files. It has the same source and the same surface."""
V0_8 = "e16404c"
"""The ancestor of version 0.8.0 (6759d466) that wrote its golden files. It has the same source and the same surface."""
V0_9 = "310e92d"
"""The ancestor of version 0.9.0 (`LATEST`) that wrote its golden files. It has the same source and the same surface."""
LATEST = "845416a9"
"""The latest release, whose user docs and surface the current code must honour."""
ALL = (FIRST, PREVIOUS, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, V0_9)
"""The releases whose data must open, the oldest first."""
MIDDLE = (*ALL[1:-1], V0_4_GOLDEN, V0_5_WITHOUT_BUNDLES)
"""All but the oldest and the newest release. The gate omits most of their cases, to keep its length."""
PROGRAMS = {
    PREVIOUS: ("make_agent_threads",),
    **dict.fromkeys(
        (V0_8, V0_9),
        (
            "stored_states",
            *(f"local_system.{name}" for name in ("bare_actor", "steady_sender", "steady_caller", "steady_visitor")),
        ),
    ),
}
"""The test programs that run on each release's code. They may import only what that release and the current code both have.

`tests/compat/test_release_programs.py` checks this, because an editable install supplies current modules that a release lacks.
"""


def since(first: str) -> tuple[str, ...]:
    """Return this release and all later ones. A test of these guards each new release too, and keeps the earlier ones."""
    return ALL[ALL.index(first) :]


def git(*arguments: str) -> bytes:
    """The output of a git command in this repository."""
    done = subprocess.run(["git", "-C", str(REPOSITORY), *arguments], capture_output=True)
    assert done.returncode == 0, (
        f"`git {' '.join(arguments)}` failed: {done.stderr.decode().strip()}\n"
        "This needs a clone with the full history. In a shallow clone, run `git fetch --unshallow`."
    )
    return done.stdout


def install(commit: str, directory: Path) -> Path:
    """Replace the trilogue in `directory` with that of `commit`, and return the directory.

    A process runs this code if the directory is first in its PYTHONPATH (`next_version.environment`). It also finds the
    commit's version number and commands there. All other packages are those of the current environment.
    """
    settings = tomllib.loads(git("show", f"{commit}:pyproject.toml").decode())
    folders = settings["tool"]["setuptools"]["package-dir"]
    root = folders.pop("trilogue", None)
    uninstall(directory)
    (directory / "trilogue").mkdir(parents=True)
    archive = git("archive", commit, *folders.values())
    subprocess.run(["tar", "-x", "-m", "-C", str(directory / "trilogue")], input=archive, check=True)
    # Releases up to 0.3.0 are namespace packages. Python would prefer the current regular package, even later in the path.
    (directory / "trilogue" / "__init__.py").touch()
    if root:
        subprocess.run(
            ["tar", "-x", "-m", "-C", str(directory / "trilogue")], input=git("archive", f"{commit}:{root}"), check=True
        )

    project = settings["project"]
    version = project.get("version") or runpy.run_path(str(directory / "trilogue" / "actors" / "release.py"))["RELEASE"]
    metadata = directory / f"trilogue-{version}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: trilogue\nVersion: {version}\n")
    with (metadata / "entry_points.txt").open("w") as file:
        for group, entries in project.get("entry-points", {}).items():
            print(f"[{group}]", *(f"{name} = {target}" for name, target in entries.items()), sep="\n", file=file)
    return directory


def uninstall(directory: Path) -> None:
    """Remove the trilogue in `directory`, if there is one."""
    for path in directory.glob("trilogue*"):
        if path.name == "trilogue" or path.suffix == ".dist-info":
            shutil.rmtree(path)
