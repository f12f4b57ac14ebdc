"""Each program in the users' pages has a test. A program is a block of Python or JavaScript that imports something.

A test takes a program with `block_with`, or it is listed here.
"""

import ast
import re
from functools import cache
from itertools import product

import pytest

from manual import PAGES, ROOT

BLOCK = re.compile(r"^ *```(?:python|js)(?: .*?)?\n((?s:.*?))^ *```", re.MULTILINE)
IMPORT = re.compile(r"^ *(?:from \S+ )?import ", re.MULTILINE)
ACTOR_GUIDES = ("classes", "calling", "errors", "steps", "children", "schedules", "changing-code")
RUN_BY = {
    "README.md": {"e2e/test_readme.py": ['outbox="bob.db"', 'App("bank")']},
    "tutorial.md": {"e2e/test_tutorial.py": [""]},
    **{f"{name}.md": {"unit/durable/test_documented_actors.py": [""]} for name in ACTOR_GUIDES},
    **{f"{name}.md": {"unit/durable/test_documented_long_calls.py": [""]} for name in ("long-calls", "stopping", "limits")},
    "values.md": {"unit/durable/test_documented_large_values.py": [""]},
    "testing.md": {"integration/test_test_system.py": [""]},
    "agents.md": {"integration/test_agents.py": ['App("desk")', "TrilogueSaver(", "TrilogueSession("]},
    "launching.md": {"e2e/test_web_server.py": ["./web-data"]},
    "javascript.md": {"integration/javascript/calls.test.mjs": ["/trilogue.js"]},
    "recovery.md": {"e2e/test_recovery_recipes.py": ["def set_back("]},
}
"""The tests that read a page in their own way, each with a text of each program that it runs. An empty text stands for all."""


def values_of(argument, strings):
    """Return the texts that an argument may have. A field of an f-string may be any string of its module."""
    match argument:
        case ast.Constant(value):
            return [value]
        case ast.JoinedStr(parts):
            return ["".join(texts) for texts in product(*(values_of(part, strings) for part in parts))]
        case ast.FormattedValue():
            return strings
    return []


@cache
def selections():
    """Return the arguments of each call of `block_with` in the tests."""
    found = []
    for source in (text for path in ROOT.glob("tests/**/test_*.py") if "block_with(" in (text := path.read_text())):
        nodes = [*ast.walk(ast.parse(source))]
        strings = {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)} - {""}
        for call in (node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func) == "block_with"):
            found += product(*(values_of(argument, strings) for argument in call.args))
    return found


def test_each_program_of_the_users_pages_has_a_test():
    pages = [page for page in PAGES if page.parent.name != "internals"]
    programs = [(page.name, block) for page in pages for block in BLOCK.findall(page.read_text()) if IMPORT.search(block)]
    assert len(programs) > 50
    selected = [[one for one in programs if all(text in one[1] for text in texts)] for texts in selections()]
    untested = [
        (page, program)
        for page, program in programs
        if [(page, program)] not in selected
        and not any(text in program for texts in RUN_BY.get(page, {}).values() for text in texts)
    ]
    assert untested == []


@pytest.mark.parametrize("page", RUN_BY)
def test_a_listed_test_names_its_page_or_its_programs(page):
    for test, texts in RUN_BY[page].items():
        source = (ROOT / "tests" / test).read_text()
        assert page in source or f'"{page.removesuffix(".md")}"' in source or all(text and text in source for text in texts)
