"""A `gather` that collects errors behaves the same wherever its code is installed."""

import sys
from dataclasses import dataclass
from types import ModuleType

import pytest

from trilogue import App, Context
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

SOURCE = """
import asyncio

async def join(*work):
    outcomes = await asyncio.gather(*work, return_exceptions=True)
    collected.append([type(one).__name__ for one in outcomes])
"""
OWN_PACKAGE = __name__.partition(".")[0]


@pytest.mark.parametrize("folder", ["/srv/checkout", "/srv/venv/site-packages"])
@pytest.mark.parametrize(
    ("name", "is_own"), [(f"{OWN_PACKAGE}.joining", True), ("joining", True), ("library.joining", False)], ids=str
)
def test_only_the_gather_of_a_library_sees_a_suspension(folder, name, is_own, monkeypatch):
    module = ModuleType(name)
    vars(module).update(__package__=name.rpartition(".")[0], __file__=f"{folder}/{name.replace('.', '/')}.py", collected=[])
    monkeypatch.setitem(sys.modules, name, module)
    exec(compile(SOURCE, module.__file__, "exec"), vars(module))
    app = App("job")

    @app.actor
    @dataclass
    class Job:
        async def run(self, ctx: Context) -> None:
            await module.join(ctx.sleep("first", 3_600), ctx.sleep("second", 3_600))

    with TestSystem(app) as system:
        handle = system.client.actor(Job, "1").run.start()
        system.advance(hours=2)
        handle.result()
    assert module.collected == [*([] if is_own else [["Superseded"] * 2]), ["NoneType"] * 2]
