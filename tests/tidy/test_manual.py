"""Check that ARCHITECTURE.md and the reference pages match the source. `make docs` checks the generated references."""

import ast
import importlib
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from trilogue import wire

ROOT = Path(__file__).resolve().parents[2]
MODULES = [path for marker in ROOT.glob("*/py.typed") for path in marker.parent.rglob("*.py")]
ARCHITECTURE = re.sub(r"```.*?```", "", (ROOT / "ARCHITECTURE.md").read_text(), flags=re.DOTALL)
REFERENCE = ROOT / "docs" / "reference"


def names_in(scope: ast.Module | ast.ClassDef) -> Iterator[str]:
    """Yield the names that a module or class defines, including the attributes that its methods assign."""
    for node in scope.body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            yield node.name
        for part in ast.walk(node):
            if isinstance(getattr(part, "ctx", None), ast.Store):
                if isinstance(part, ast.Name) and isinstance(node, ast.Assign | ast.AnnAssign):
                    yield part.id
                elif isinstance(part, ast.Attribute) and isinstance(scope, ast.ClassDef):
                    yield part.attr


@cache
def definitions() -> dict[str, set[str]]:
    """Map each `name` and `Class.member` in the source to the files that define it."""
    files = defaultdict(set)
    for path in MODULES:
        module = ast.parse(path.read_text())
        names = list(names_in(module))
        for cls in (node for node in module.body if isinstance(node, ast.ClassDef)):
            names += [f"{cls.name}.{member}" for member in names_in(cls)]
        for name in names:
            files[name].add(str(path.relative_to(ROOT)))
    return dict(files)


def test_every_identifier_in_the_architecture_document_is_defined_in_the_source():
    names = {name for name in re.findall(r"`([^`]+)`", ARCHITECTURE) if re.fullmatch(r"\w+|_?[A-Z]\w+\.\w+", name)}
    names -= {"simulation"}  # A folder in the table of faults.
    assert "Streams.submit" in names
    assert sorted(names - definitions().keys() - {kind.label() for kind in wire.declared()}) == []


def test_the_architecture_document_cites_the_right_file_for_each_name():
    pairs = re.findall(r"`([\w.]+)`\s+\(`([\w/]+\.py)`\)", ARCHITECTURE)
    assert len(pairs) > 20
    assert [(name, path, definitions().get(name)) for name, path in pairs if path not in definitions().get(name, ())] == []


def test_the_folder_map_lists_exactly_the_top_level_source_folders():
    listed = set(re.findall(r"^\| `([\w/]+)/` \|", ARCHITECTURE, re.MULTILINE))
    assert listed == {path.parent.name for path in ROOT.glob("*/py.typed")}


def test_the_reference_lists_exactly_the_environment_variables_of_the_source():
    in_source = {name for path in MODULES for name in re.findall(r"\bTRILOGUE_[A-Z_]+", path.read_text())}
    assert set(re.findall(r"^\| `(TRILOGUE_\w+)`", (REFERENCE / "environment.md").read_text(), re.MULTILINE)) == in_source


@pytest.mark.parametrize("package", ["trilogue.client", "trilogue.cluster", "trilogue.cluster.gateway", "trilogue.testing"])
def test_the_api_reference_documents_every_exported_name(package):
    module = importlib.import_module(package)
    pages = "".join(path.read_text() for path in REFERENCE.rglob("*.md"))
    missing = {name for name in module.__all__ if f"::: {package}.{name}\n" not in pages}
    errors = importlib.import_module("trilogue.actors.protocol.errors")
    assert missing <= {"Limits", "DEFAULT_LIMITS", *vars(errors)}  # These have generated pages.


def test_the_index_lists_every_page_and_users_have_at_most_80():
    pages = {page.relative_to(ROOT / "docs").as_posix() for page in (ROOT / "docs").rglob("*.md")}
    assert set(re.findall(r"\]\((\w[\w/-]+\.md)\)", (ROOT / "docs/index.md").read_text())) == pages - {"index.md"}
    assert len([page for page in pages if not page.startswith("internals/")] + ["README.md", "CHANGELOG.md"]) <= 80


def test_every_command_in_the_manual_exists():
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    named = {name for page in pages for name in re.findall(r"(?:`|\$ )trilogue ([a-z][a-z-]*)", page.read_text())}
    program = "from trilogue.cli.main import main; main()"
    listed = subprocess.check_output([sys.executable, "-c", program, "--help"], text=True)
    assert "tail" in named
    assert named - {*re.findall(r"^  ([a-z-]+) ", listed, re.MULTILINE)} == set()


def test_every_page_and_heading_that_the_source_cites_exists():
    folders = [*(marker.parent for marker in ROOT.glob("*/py.typed")), ROOT / "deploy", ROOT / "examples"]
    files = [path for folder in folders for path in folder.rglob("*.*") if path.is_file() and path.suffix != ".pyc"]
    texts = "\n".join(path.read_text(errors="replace") for path in files)
    cited = set(re.findall(r"(docs/[\w/-]+\.md)(?:#([\w-]+))?", texts))
    assert len(cited) > 10
    for page, anchor in sorted(cited):
        headings = re.findall(r"^#+ (.*)", (ROOT / page).read_text(), re.MULTILINE)
        assert anchor in ["", *(re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings)], page


def test_a_client_or_a_gateway_reads_each_setting_that_the_reference_offers():
    folders = [ROOT / "client", ROOT / "gateway", ROOT / "actors/net"]
    # The servers always get the defaults.
    readers = [path for folder in folders for path in folder.rglob("*.py") if path.name != "server.py"]
    read = {name for path in readers for name in re.findall(r"limits\.(\w+)", path.read_text())}
    page = (REFERENCE / "settings.md").read_text().partition("## Fixed limits")[0]
    offered = set(re.findall(r"^\| `(\w+)`", page, re.MULTILINE))
    assert "post_linger_ms" in offered
    assert offered - read == set()
