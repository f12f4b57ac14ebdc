"""Tests make their random choices from a seed, so that each run makes the same ones."""

import ast
import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
GENERATORS = ("Random", "default_rng", "RandomState", "SFC64")
CLASSES = (*GENERATORS, "Generator")
DRAWS_NEW_SEEDS = "support/exploration/"


def unseeded_lines(source: str) -> list[int]:
    """Return the lines that create a generator without a seed, or use a global one that the file does not seed."""
    nodes = [*ast.walk(ast.parse(source))]
    imports = [name for node in nodes if isinstance(node, ast.Import) for name in node.names]
    modules = {name.asname or name.name for name in imports if name.name == "random"} | {"np.random", "numpy.random"}
    if re.search(r"\brandom\.seed\(\w", source):
        modules.discard("random")
    found = []
    for node in nodes:
        match node:
            case ast.ImportFrom(module="random" | "numpy.random", names=names) if any(one.name not in CLASSES for one in names):
                found.append(node.lineno)
            case ast.Attribute(value=ast.Name(id=name), attr=attribute) if name in modules and attribute not in CLASSES:
                found.append(node.lineno)
            case ast.Attribute(value=ast.Attribute(attr="random") as module, attr=attribute) if attribute not in CLASSES:
                found += [node.lineno] * (ast.unparse(module) in modules)
            case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name), args=[], keywords=[]) if name in GENERATORS:
                found.append(node.lineno)
    return found


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("import random\nrandom.choice('ab')", [2]),
        ("import random\nrandom.SystemRandom()", [2]),
        ("import random\nrandom.seed(1)\nrandom.choice('ab')", []),
        ("from random import Random, sample", [1]),
        ("from random import Random\nRandom()", [2]),
        ("np.random.rand(3)\nnp.random.default_rng()", [1, 2]),
        ("import random\nrandom.Random(1).random()\nself.random.choice('ab')\nnp.random.default_rng(1)", []),
    ],
)
def test_only_unseeded_choices_are_reported(source, lines):
    assert sorted(unseeded_lines(source)) == lines


def test_no_python_test_makes_an_unseeded_choice():
    sources = {str(path.relative_to(TESTS)): path.read_text() for path in TESTS.rglob("*.py")}
    checked = {name: source for name, source in sources.items() if "random" in source and not name.startswith(DRAWS_NEW_SEEDS)}
    assert [f"{name}:{line}" for name, source in checked.items() for line in unseeded_lines(source)] == []


def test_no_javascript_test_makes_an_unseeded_choice():
    assert [path.name for path in TESTS.rglob("*.*js") if "Math.random" in path.read_text()] == []
