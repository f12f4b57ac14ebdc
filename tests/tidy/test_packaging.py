"""Check the wheel's contents, the public names, and the modules and links that the documents mention."""

import importlib
import inspect
import re
import subprocess
import sys
import zipfile
from importlib.util import find_spec
from pathlib import Path

import pytest

from installations import Environment, copy_source
from trilogue.actors.protocol import errors

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = (
    "wire",
    "actors",
    "values",
    "commits",
    "client",
    "durable",
    "cluster",
    "data_tools",
    "gateway",
    "cli",
    "testing",
    "bench",
)
DOCUMENTS = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/**/README.md")]

HANDLER_LOGS = "trilogue.client.handlers"  # The name of a logger, and not of a module.
CLIENT_NAMES = {
    "Member",
    "RoomSummary",
    "ActorRef",
    "SyncActorRef",
    "ActorMethod",
    "SyncActorMethod",
    "CallHandle",
    "SyncCallHandle",
    "ChildHandle",
    "CallEvent",
    "CallProgress",
    "ScheduledCall",
    "DurableList",
    "DurableDict",
    "RetentionPolicy",
    "RetentionRule",
    "Rights",
    "Prefix",
    "new_token",
    "reshare",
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
    "UnreadCount",
    "Message",
    "Limits",
    "DEFAULT_LIMITS",
}


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    place = tmp_path_factory.mktemp("wheel")
    tree = copy_source(place / "tree")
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
        if path.name in ("py.typed", "package.json")
        or path.suffix in (".py", ".pyi", ".js", ".ts")
        or path.parent.name == "page"
    }
    assert inside == tree | {"trilogue/__init__.py", "trilogue/py.typed"}
    assert {f"trilogue/{folder}/py.typed" for folder in FOLDERS} <= inside


def test_wheel_has_the_licence_and_the_entry_points(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
        (entry_points,) = (archive.read(name).decode() for name in names if name.endswith("entry_points.txt"))
    assert any(name.endswith("licenses/LICENSE") for name in names)
    assert "trilogue = trilogue.cli.main:main" in entry_points
    assert "[trilogue.commands]" in entry_points


def test_the_root_imports_work_from_a_wheel(wheel: Path, tmp_path: Path) -> None:
    environment = Environment(tmp_path / "venv")
    environment.install(wheel)
    assert environment.source_files(cwd=wheel.parent / "tree") == environment.files_in_site_packages


@pytest.mark.long
def test_the_root_imports_work_from_a_git_url(tmp_path: Path) -> None:
    tree, environment = copy_source(tmp_path / "tree"), Environment(tmp_path / "venv")
    for command in ("init", "add .", "-c user.name=test -c user.email=test@example.com commit --no-gpg-sign -m source"):
        subprocess.run(["git", *command.split()], cwd=tree, capture_output=True, check=True)
    environment.install(f"trilogue @ git+{tree.as_uri()}")
    assert environment.source_files(cwd=tmp_path) == environment.files_in_site_packages


@pytest.mark.part("programs")
def test_the_root_imports_work_in_an_editable_install_from_inside_and_beside_a_clone(tmp_path: Path) -> None:
    clone, environment = copy_source(tmp_path / "trilogue"), Environment(tmp_path / "venv")
    environment.install("--editable", clone)
    for folder in (clone, tmp_path):
        assert environment.source_files(cwd=folder) == [clone / "root/__init__.py", clone / "cluster/app.py"]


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
        "CheckReport",
        "ParkingReason",
        "UnfinishedCall",
        "import_messages",
        "ImportReport",
        "read_only",
        "retried",
        "exposed",
        "caller_may_signal",
        "signal_queue",
    }
    assert set(importlib.import_module("trilogue.cluster").__all__) == names


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_modules_and_paths_that_a_document_mentions_exist(document: Path) -> None:
    text = document.read_text()
    folders, missing = "|".join(FOLDERS), []
    for name in sorted(set(re.findall(rf"\btrilogue\.(?:{folders})\b(?:\.[a-z_]+)*", text)) - {HANDLER_LOGS}):
        parent, _, last = name.rpartition(".")
        if not _exists(name) and not (_exists(parent) and hasattr(importlib.import_module(parent), last)):
            missing.append(name)
    paths = set(re.findall(rf"`((?:{folders}|tests)/[\w/]+(?:\.\w+)?)/?`", text))
    missing += sorted(path for path in paths if not (ROOT / path).exists() and not (ROOT / f"{path}.py").exists())
    assert missing == []


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: path.name)
def test_links_in_a_document_point_to_existing_files_and_headings(document: Path) -> None:
    prose = re.sub(r"```.*?```|`[^`\n]*`", "", document.read_text(), flags=re.DOTALL)  # `actor[method](x)` is not a link.
    for path, heading in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", prose):
        target = (document.parent / path) if path else document
        assert target.exists(), path
        if target.parent.name == "python" and heading.startswith("trilogue"):
            continue  # These headings are generated, so `make docs` checks the link.
        headings = re.findall(r"^#+ (.+)$", target.read_text(), re.MULTILINE) if heading else []
        assert not heading or heading in [re.sub(r"[^\w\- ]", "", one.lower()).replace(" ", "-") for one in headings], heading


def _exists(name: str) -> bool:
    try:
        return find_spec(name) is not None
    except ModuleNotFoundError:
        return False
