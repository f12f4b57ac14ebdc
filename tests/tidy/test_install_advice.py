"""The project is not on a package index, so no text may advise installing it by name, which would fetch foreign code."""

import re
import shlex
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from trilogue.client.extras import install_advice

ROOT = Path(__file__).resolve().parents[2]
EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
PATTERNS = ("*.md", "Makefile", ".ci/*", "docs/**/*", "deploy/**/*", "tests/README.md")
PATTERNS += tuple(f"{marker.parent.name}/**/*" for marker in ROOT.glob("*/py.typed"))
BY_NAME = r"""trilogue(?![\w./:-]|(?:\[[\w,]+\])?\s*@)"""
WORD = r"""(?:[^\s`#&;|]+[ \t]+)"""
INSTALLS_BY_NAME = re.compile(
    rf"""(?:\b(?:pip[3x]?|uv\s+tool|conda)\s+(?:install|download|upgrade|run)|\b(?:uv|poetry|pdm)\s+add|\buvx)\s+{WORD}*?['"]?{BY_NAME}"""
    r"|\btrilogue\[[\w,]+\](?!\s*@)"  # A reader would pass this to pip.
)


def test_no_file_installs_trilogue_by_name():
    """This covers the documentation, the messages in the source and the deployment files."""
    paths = [path for pattern in PATTERNS for path in ROOT.glob(pattern) if path.is_file() and path.suffix != ".pyc"]
    found = {str(path.relative_to(ROOT)): INSTALLS_BY_NAME.findall(path.read_text(errors="replace")) for path in paths}
    assert "README.md" in found
    assert {name: advice for name, advice in found.items() if advice} == {}


@pytest.mark.parametrize(
    ("text", "is_by_name"),
    [
        ("pip install trilogue", True),
        ("$ pip install --upgrade trilogue      # on 10.0.0.3", True),
        ("`pip\ninstall 'trilogue[data]'`", True),
        ('python -m pip install ray "trilogue>=0.2"', True),
        ("uv add trilogue", True),
        ("It needs `trilogue[http]`.", True),
        ("pip install '.[http]'  # in a checkout of trilogue", False),
        ("pip install 'trilogue[http] @ git+https://HOST/trilogue.git'", False),
        ("pip install 'dist/trilogue-0.2.0-py3-none-any.whl[http]'", False),
        ("pip install /tmp/trilogue && trilogue up", False),
    ],
)
def test_installing_from_a_file_or_a_url_does_not_count_as_installing_trilogue_by_name(text, is_by_name):
    assert bool(INSTALLS_BY_NAME.search(text)) == is_by_name


@pytest.mark.parametrize("extra", sorted(set(EXTRAS) - {"dev"}))
def test_advice_for_an_extra_installs_its_packages_into_the_running_interpreter(extra):
    words = shlex.split(install_advice(extra))
    assert words[:4] == [sys.executable, "-m", "pip", "install"]
    assert list(map(Requirement, words[4:])) == list(map(Requirement, EXTRAS[extra]))


def test_install_advice_refers_to_a_source_checkout_if_trilogue_has_no_package_metadata(monkeypatch):
    def requires(name):
        raise metadata.PackageNotFoundError(name)

    monkeypatch.setattr(metadata, "requires", requires)
    assert re.fullmatch(r"in a checkout of trilogue, run .+ -m pip install '\.\[http\]'", install_advice("http"))


@pytest.mark.parametrize(
    ("missing", "program", "extra"),
    [
        (
            "uvicorn",
            "from trilogue.cli.operations.gateway_launcher import parse_gateway_options as parse; parse('4437', None, None)",
            "http",
        ),
        ("ray", "from trilogue.cluster import read_sessions; read_sessions()", "data"),
        ("langchain_core", "import trilogue.client.agents.langgraph", "langgraph"),
    ],
)
def test_error_for_a_missing_extra_gives_the_install_command(missing, program, extra):
    code = f"import sys; sys.modules[{missing!r}] = None; {program}"
    assert install_advice(extra) in subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stderr
