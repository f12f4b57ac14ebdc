"""Modules that have moved are still found under the paths that programs, stored data and installed scripts use."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import releases

pytestmark = pytest.mark.part("gate")

ROOT = Path(__file__).resolve().parents[2]
IMPORTED = {
    "trilogue.cluster.gateway.signing_keys": "trilogue.gateway.auth.signing_keys",
    "trilogue.gateway.signing_keys": "trilogue.gateway.auth.signing_keys",
    "trilogue.client.values.hints": "trilogue.client.values.type_hints.hints",
    "trilogue.cluster.commands.cli": "trilogue.cli.main",
    "trilogue.client.agents.langgraph": "trilogue.durable.agents.langgraph",
    "trilogue.client.handlers.retries": "trilogue.durable.retries",
}
STORED = [
    "trilogue.client.handlers.calls:Event",
    "trilogue.client.handlers.calls:EventWithHeaders",
    "trilogue.client.handlers.retries:RetryPolicy",
    "trilogue.client.handlers.retries:DeadLetter",
    "trilogue.client.management.rebuilding:RebuildReport",
    "trilogue.client.catalogue.entries:NotInCatalogue",
]
"""The names under which release 0.4.0 stores values and errors of classes that have moved."""


def run(*arguments):
    done = subprocess.run([sys.executable, "-W", "error::ImportWarning", *arguments], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("order", [1, -1], ids=["former first", "present first"])
def test_a_former_path_gives_the_present_module_and_no_copy(order):
    imports = [f"import {name}" for pair in IMPORTED.items() for name in pair[::order]]
    checks = [f"assert {former} is {present}" for former, present in IMPORTED.items()]
    specs = [f"assert {former}.__spec__.name == {present!r}" for former, present in IMPORTED.items()]
    files = """
import sys
modules = {id(one): vars(one) for name, one in sys.modules.items() if name.startswith("trilogue.")}
print(*(one["__file__"] for one in modules.values() if "__file__" in one), sep="\\n")
"""
    loaded = run("-c", "\n".join([*imports, *checks, *specs, files])).splitlines()
    assert len(loaded) == len(set(loaded)) > len(IMPORTED)


def test_each_module_of_release_0_7_is_found_if_its_file_has_moved():
    folders = ("client", "durable", "cluster", "gateway", "cli")
    released = map(Path, releases.git("ls-tree", "-r", "--name-only", releases.V0_7, *folders).decode().split())
    present = {path.name for folder in folders for path in (ROOT / folder).rglob("*.py")}
    moved = [path for path in released if path.name in present and not (ROOT / path).exists()]
    names = [".".join(("trilogue", *path.with_suffix("").parts)) for path in moved]
    assert "trilogue.cluster.locate" in names
    assert run("-c", f"from importlib.util import find_spec; print([one for one in {names} if not find_spec(one)])") == "[]\n"


def test_a_former_package_has_the_public_names_also_under_other_import_hooks():
    """Pytest has put two hooks before all others."""
    from trilogue import gateway
    from trilogue.cluster.gateway import Gateway, __all__, responses

    assert (Gateway, __all__, responses) == (gateway.Gateway, ["Gateway"], sys.modules["trilogue.gateway.responses"])


def test_a_module_is_loaded_once_if_it_appears_during_the_search_for_its_former_path():
    program = """
import importlib, sys
import trilogue.client.handlers
seen = []
class OtherThread:
    def find_spec(self, name, *_):
        if name == "trilogue.client.handlers.retries":
            seen.append(importlib.import_module("trilogue.durable.retries"))
sys.meta_path.insert(0, OtherThread())
print([importlib.import_module("trilogue.client.handlers.retries")] == seen)
"""
    assert run("-c", program) == "True\n"


def test_threads_can_import_both_paths_at_once():
    program = """
import importlib
from concurrent.futures import ThreadPoolExecutor
import trilogue.client
paths = ["trilogue.client.handlers.retries", "trilogue.durable.retries"] * 4
with ThreadPoolExecutor(len(paths)) as pool:
    print(len(set(pool.map(lambda path: importlib.import_module(path).RetryPolicy, paths))))
"""
    assert run("-c", program) == "1\n"


def test_stored_names_of_classes_stay_the_same_in_both_directions():
    """A worker loads the classes under their present paths, and reading a stored name imports nothing."""
    program = f"""
import json, trilogue.cluster.app, trilogue.durable.catalogue.entries
from trilogue.client.values.class_changes.classes import class_named, name_of
print(json.dumps([name_of(class_named(name)) for name in {STORED}]))
"""
    assert json.loads(run("-c", program)) == STORED


def test_the_type_hints_of_a_moved_class_can_be_resolved():
    program = "import typing; from trilogue import RetryPolicy; print(typing.get_type_hints(RetryPolicy)['attempts'])"
    assert "int" in run("-c", program)


def test_a_module_that_never_existed_is_not_found_under_a_former_path():
    with pytest.raises(ModuleNotFoundError, match=r"'trilogue\.cluster\.gateway\.nothing'"):
        import trilogue.cluster.gateway.nothing  # noqa: F401


@pytest.mark.parametrize(
    "start",
    [("-m", "trilogue.cluster"), ("-c", "from trilogue.cluster.commands.cli import main; main()")],
    ids=["module", "installed script"],
)
def test_the_command_line_starts_as_in_earlier_releases(start):
    assert run(*start, "--version").startswith("trilogue 0.")


def test_the_javascript_package_is_still_at_its_former_place_in_a_checkout():
    assert (ROOT / "cluster/gateway/javascript/package.json").samefile(ROOT / "gateway/javascript/package.json")
