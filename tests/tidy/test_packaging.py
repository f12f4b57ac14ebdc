"""Check the wheel's contents, the public names, and the modules and links that the documents mention."""

from __future__ import annotations

import importlib
import inspect
import re
import subprocess
import sys
import zipfile
from importlib.util import find_spec
from pathlib import Path

import pytest

from trilogue.actors.protocol import errors

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("actors", "client", "cluster", "testing", "bench")
DOCUMENTS = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/**/README.md")]

CLIENT_NAMES = {
    "ActorRef",
    "SyncActorRef",
    "ActorMethod",
    "SyncActorMethod",
    "CallHandle",
    "SyncCallHandle",
    "ScheduledCall",
    "DurableList",
    "DurableDict",
    "RetentionPolicy",
    "RetentionRule",
    "Rights",
    "new_token",
    "enable_tracing",
    "disable_tracing",
    "Client",
    "SyncClient",
    "Subscription",
    "SyncSubscription",
    "PatternSubscription",
    "SyncPatternSubscription",
    "ClientState",
    "Ack",
    "Edit",
    "SessionInfo",
    "Message",
    "Limits",
    "DEFAULT_LIMITS",
}


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, built from a copy of the source so that the build leaves no files in the checkout."""
    place = tmp_path_factory.mktemp("wheel")
    tree = place / "tree"
    tree.mkdir()
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        (tree / name).write_bytes((ROOT / name).read_bytes())
    for folder in FOLDERS:
        for path in (ROOT / folder).rglob("*"):
            if path.is_file() and "__pycache__" not in path.parts:
                copy = tree / path.relative_to(ROOT)
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_bytes(path.read_bytes())
    done = subprocess.run(
        [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", str(place), str(tree)],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "absent from the `packages` configuration" not in done.stdout + done.stderr
    (built,) = place.glob("*.whl")
    return built


def test_wheel_contains_every_source_module_and_nothing_else(wheel: Path) -> None:
    inside = {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}
    tree = {
        f"trilogue/{path.relative_to(ROOT)}"
        for folder in FOLDERS
        for path in (ROOT / folder).rglob("*")
        if path.name == "py.typed" or path.suffix == ".py" or path.parent.name == "page"
    }
    assert inside == tree
    assert {f"trilogue/{folder}/py.typed" for folder in FOLDERS} <= inside


def test_wheel_has_the_licence_and_the_entry_points(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
        (entry_points,) = (archive.read(name).decode() for name in names if name.endswith("entry_points.txt"))
    assert any(name.endswith("licenses/LICENSE") for name in names)
    assert "trilogue = trilogue.cluster.commands.cli:main" in entry_points
    assert "[trilogue.commands]" in entry_points


def test_client_exports_exactly_the_public_names_and_every_error() -> None:
    client = importlib.import_module("trilogue.client")
    tree = {name for name, kind in inspect.getmembers(errors, inspect.isclass) if issubclass(kind, errors.TrilogueError)}
    assert set(client.__all__) == CLIENT_NAMES | tree
    assert all(getattr(client, name) is getattr(errors, name) for name in tree)
    assert all(hasattr(client, name) for name in CLIENT_NAMES)


def test_cluster_exports_exactly_the_public_names() -> None:
    names = {
        "launch",
        "Cluster",
        "read_sessions",
        "write_sessions",
        "App",
        "Workers",
        "Event",
        "Context",
        "RetryPolicy",
        "TerminalError",
        "DeadLetter",
        "RebuildReport",
        "import_messages",
        "ImportReport",
        "read_only",
        "retried",
        "internal",
    }
    assert set(importlib.import_module("trilogue.cluster").__all__) == names


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_modules_and_paths_that_a_document_mentions_exist(document: Path) -> None:
    text = document.read_text()
    missing = []
    for name in sorted(set(re.findall(r"\btrilogue(?:\.(?:actors|client|cluster|testing|bench))(?:\.[a-z_]+)*", text))):
        parent, _, last = name.rpartition(".")
        if not _exists(name) and not (_exists(parent) and hasattr(importlib.import_module(parent), last)):
            missing.append(name)
    paths = set(re.findall(r"`((?:actors|client|cluster|testing|bench|tests)/[\w/]+(?:\.\w+)?)/?`", text))
    missing += sorted(path for path in paths if not (ROOT / path).exists() and not (ROOT / f"{path}.py").exists())
    assert missing == []


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_links_in_a_document_point_to_existing_files_and_headings(document: Path) -> None:
    prose = re.sub(r"```.*?```|`[^`\n]*`", "", document.read_text(), flags=re.DOTALL)  # `actor[method](x)` is not a link.
    for path, heading in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", prose):
        target = (document.parent / path) if path else document
        assert target.exists(), path
        headings = re.findall(r"^#+ (.+)$", target.read_text(), re.MULTILINE) if heading else []
        assert not heading or heading in [re.sub(r"[^\w\- ]", "", one.lower()).replace(" ", "-") for one in headings], heading


def _exists(name: str) -> bool:
    try:
        return find_spec(name) is not None
    except ModuleNotFoundError:
        return False
