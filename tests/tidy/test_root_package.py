"""`from trilogue import …` offers the common names, and loads only what a program uses."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import trilogue
from trilogue import client, cluster, testing

ROOT = Path(__file__).resolve().parents[2]


def modules_after(statement: str) -> set[str]:
    return set(
        subprocess.check_output([sys.executable, "-c", f"{statement}; import sys; print(*sys.modules)"], text=True).split()
    )


def test_each_name_is_the_object_that_its_package_exports():
    exported = {name: package for package in (client, cluster) for name in package.__all__}
    assert [name for name in trilogue.__all__ if getattr(trilogue, name) is not getattr(exported[name], name)] == []


@pytest.mark.parametrize("package", [trilogue, cluster, testing])
def test_dir_lists_the_names_that_are_loaded_on_first_use(package):
    assert set(package.__all__) <= set(dir(package))


def test_the_error_for_an_unknown_name_says_where_to_look():
    with pytest.raises(AttributeError, match=r"no attribute 'Edit'.*trilogue\.client"):
        _ = trilogue.Edit
    with pytest.raises(ImportError, match=r"cannot import name 'Edit'.*trilogue\.client"):
        from trilogue import Edit  # noqa: F401


def test_importing_the_root_loads_nothing_else():
    assert {name for name in modules_after("import trilogue") if name.startswith("trilogue")} == {"trilogue"}


def test_no_name_of_the_root_loads_ray():
    assert "ray" not in modules_after("from trilogue import *")


def test_the_reference_lists_exactly_the_names_of_the_root():
    table = "".join(re.findall(r"^\|.*", (ROOT / "docs/reference/python/client.md").read_text(), re.MULTILINE))
    assert set(re.findall(r"`(\w+)`", table)) == set(trilogue.__all__)


@pytest.mark.part("programs")
@pytest.mark.parametrize("first", ["pass", "import trilogue"])
def test_pytest_uses_the_cached_bytecode_of_trilogue_and_warns_of_nothing(tmp_path, first):
    test = "import trilogue.client\ndef test_it(): assert type(trilogue.client.__loader__).__name__ == 'SourceFileLoader'"
    (tmp_path / "test_loader.py").write_text(test)
    program = f"{first}; import pytest; raise SystemExit(pytest.main(['-W', 'error::pytest.PytestAssertRewriteWarning']))"
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
