"""Layering rules that import-linter cannot check, and limits on what the public imports load."""

import ast
import os
import re
import subprocess
import sys
import tomllib
from collections import Counter
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import grimp
import pytest

from trilogue import wire

pytestmark = pytest.mark.quick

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
MODULES = sorted(path for folder in ("root", *FOLDERS) for path in (ROOT / folder).rglob("*.py"))
WIRE = sorted((ROOT / "wire").glob("*.py"))
PROTOCOL = [*WIRE, *sorted((ROOT / "actors" / "protocol").rglob("*.py"))]
ALLOWED_IN_PROTOCOL = {
    "__future__", "array", "bisect", "collections", "dataclasses", "enum", "hashlib", "itertools", "msgpack", "struct",
    "fnmatch", "functools", "json", "math", "operator", "re", "typing", "unicodedata", "zlib_ng", "msgspec",
}  # fmt: skip


def imported(path: Path) -> set[str]:
    """Return every module that the file imports, at any nesting level."""
    found: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: a relative import"
            found |= {f"trilogue.{alias.name}" for alias in node.names} if node.module == "trilogue" else {node.module or ""}
    return found


@pytest.mark.parametrize("path", PROTOCOL, ids=lambda path: str(path.relative_to(ROOT)))
def test_protocol_is_pure(path: Path) -> None:
    """The protocol may import only the listed modules: no clock, randomness, files or event loop."""
    foreign = {name for name in imported(path) if not name.startswith(("trilogue.actors.protocol", "trilogue.wire"))}
    # `sys` is for `intern`, `datetime` for `timedelta`, and `io` for `BytesIO`.
    own = {
        "blocks.py": {"io"} if path in WIRE else set(),
        "caller_warnings.py": {"inspect", "warnings"},
        "grants.py": {"sys"},
        "plain_numbers.py": {"datetime"},
        "uncached_filters.py": {"numpy"},
    }.get(path.name, set())
    assert {name.partition(".")[0] for name in foreign} <= ALLOWED_IN_PROTOCOL | own


@pytest.fixture(scope="module")
def bodies() -> dict[Path, list[ast.stmt]]:
    """The statements of each module."""
    return {path: ast.parse(path.read_text()).body for path in MODULES}


def test_each_module_has_a_docstring(bodies) -> None:
    assert [str(path) for path, body in bodies.items() if not ast.get_docstring(ast.Module(body))] == []


def test_the_checkout_and_the_tests_are_not_packages() -> None:
    assert not (ROOT / "__init__.py").exists()
    assert not list((ROOT / "tests").rglob("__init__.py")) or all(
        "tests/support" in str(path) or "tests/simulation" in str(path) for path in (ROOT / "tests").rglob("__init__.py")
    )


def test_every_package_of_the_tree_is_declared() -> None:
    """A package that is missing from `packages` works in an editable install and is silently absent from the wheel."""
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"]
    in_tree = {"trilogue." + ".".join(path.parent.relative_to(ROOT).parts) for path in MODULES}
    in_tree = in_tree - {"trilogue.root"} | {"trilogue"}
    without_python = ("page", "console.page", "javascript", "javascript.trilogue")
    assert in_tree | {f"trilogue.gateway.{name}" for name in without_python} == set(declared)


def test_there_is_no_import_cycle() -> None:
    """Imports inside functions and under `TYPE_CHECKING` count too."""
    graph = grimp.build_graph("trilogue", cache_dir=None)
    assert len(graph.modules) >= len(MODULES)
    try:
        TopologicalSorter({module: graph.find_modules_directly_imported_by(module) for module in graph.modules}).prepare()
    except CycleError as error:
        pytest.fail(f"an import cycle: {' imports '.join(reversed(error.args[1]))}", pytrace=False)


def test_the_import_linter_layers_cover_every_module() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]
    assert settings["root_packages"] == ["trilogue"]
    assert settings["contracts"][0]["layers"] == [*reversed(FOLDERS)]
    inside_packages = [contract for contract in settings["contracts"] if "containers" in contract]
    assert any("trilogue.actors" in contract["containers"] for contract in inside_packages)
    assert [contract["name"] for contract in inside_packages if not contract.get("exhaustive")] == []
    assert [contract["name"] for contract in inside_packages[1:] if any("ignore" in key for key in contract)] == []


def test_no_source_imports_a_path_that_only_exports_names():
    """Such an import would reach a higher layer without import-linter seeing it."""
    public = "trilogue.client.agents.", "trilogue.cluster.gateway."
    suspects = [path for path in MODULES if re.search(r"client\.agents|cluster\.gateway|from +\.", path.read_text())]
    assert [str(path) for path in suspects if any(f"{name}.".startswith(public) for name in imported(path))] == []


def test_a_name_means_one_class(bodies):
    """A message's name includes its package, as in `wire.History`, so no source may import it alone."""
    messages = {name for name, one in vars(wire).items() if isinstance(one, type) and issubclass(one, wire.Message)}
    classes = []
    for path, body in bodies.items():
        names = [node.name for node in body if isinstance(node, ast.ClassDef)]
        classes += [f"wire.{name}" if path in WIRE and name in messages else name for name in names]
        imports = (node for node in body if isinstance(node, ast.ImportFrom) and node.module.startswith("trilogue.wire"))
        assert path in WIRE or not messages & {one.name for node in imports for one in node.names}, path
    repeated = {name for name, count in Counter(classes).items() if count > 1 and not name.startswith("_")}
    # Both classes of each pair are public or pickled by name, so neither can be renamed.
    assert repeated == {"Failure", "Gateway", "SessionActor", "StoreActor", "Supervisor"}


def test_the_folders_of_the_unit_tests_mirror_the_source():
    unit = ROOT / "tests" / "unit"
    folders = {path.parent.relative_to(unit) for path in unit.rglob("test_*.py")}
    assert {str(folder) for folder in folders if not (ROOT / folder).is_dir()} == {"support"}


@pytest.mark.parametrize(
    "module", ["trilogue.client", "trilogue.actors", "trilogue.actors.session.actor", "trilogue.actors.store.actor"]
)
def test_importing_a_public_package_loads_neither_ray_nor_arrow(module: str) -> None:
    slow = "('ray', 'pyarrow', 'numpy')"
    code = f"import sys, {module}; sys.exit(any(name.partition('.')[0] in {slow} for name in sys.modules))"
    assert subprocess.run([sys.executable, "-c", code], check=False, timeout=60, env={**os.environ}).returncode == 0
