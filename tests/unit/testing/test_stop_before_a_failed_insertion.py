"""A stop closes the failed child of a parked call. The replay may meet that child before it gets to the place of its stop."""

from dataclasses import dataclass

import pytest

from trilogue import App, Context


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_a_stop_ends_a_call_that_is_parked_by_a_child_which_a_deploy_has_inserted(trilogue_system):
    system, app, numbers = trilogue_system, App("texts"), [1, 2]

    @app.actor
    @dataclass
    class Phone:
        async def text(self, ctx: Context, number: int) -> None:
            await ctx.once("text", divmod, 1, number)

    @app.actor
    @dataclass
    class Circular:
        async def run(self, ctx: Context) -> None:
            for number in numbers:
                await ctx.actor(Phone, "1").text(number)
            await ctx.receive("go")

    system.allow_failures()
    system.start(app)
    run = system.client.actor(Circular, "1").run
    run.send()
    system.settle()
    numbers.insert(0, 0)
    run.handle(1).signal("go")
    system.advance(hours=3)
    assert [one.is_parked for one in system.failures] == [True]
    assert run.handle(1).cancel(running=True)
    system.settle()
    assert app.calls(system.client) == []
