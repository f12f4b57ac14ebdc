"""Hedged requests: when each store is queried, and which response is used."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from trilogue.actors.net.connection import Refused
from trilogue.actors.net.request_strategies import Ask, first_response, responses_within
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.format.refusals import Code

FOR_EVER_S = 3600.0


class Stores:
    """Fake stores whose responses the test completes through `answers`."""

    def __init__(self) -> None:
        self.answers: dict[str, asyncio.Future[str]] = {}
        self.let_go: list[str] = []

    def store(self, name: str) -> Ask:
        async def ask() -> str:
            self.answers[name] = asyncio.get_running_loop().create_future()
            try:
                return await self.answers[name]
            except asyncio.CancelledError:
                self.let_go.append(name)
                raise

        return ask

    def question(self, *names: str, patience_s: float = FOR_EVER_S) -> asyncio.Task[str]:
        return asyncio.ensure_future(first_response(map(self.store, names), patience_s))


async def turns() -> None:
    """Run the event loop until all ready callbacks have run."""
    for _ in range(20):
        await asyncio.sleep(0)


def run(scenario: Coroutine[Any, Any, None]) -> None:
    with asyncio.Runner() as runner:
        runner.run(scenario)


def test_no_second_request_is_sent_before_the_hedge_delay() -> None:
    async def scenario() -> None:
        stores = Stores()
        question = stores.question("a", "b")
        await turns()
        assert [*stores.answers] == ["a"]
        stores.answers["a"].set_result("of a")
        assert await question == "of a"
        assert [*stores.answers] == ["a"]

    run(scenario())


@pytest.mark.parametrize("problem", [Unavailable("lost"), Refused(Code.UNAVAILABLE, "not now")])
@pytest.mark.guarantee("G8")
def test_next_store_is_queried_immediately_when_one_fails(problem: Exception) -> None:
    async def scenario() -> None:
        stores = Stores()
        question = stores.question("a", "b")
        await turns()
        stores.answers["a"].set_exception(problem)
        await turns()
        stores.answers["b"].set_result("of b")
        assert await question == "of b"

    run(scenario())


@pytest.mark.parametrize("first", ["a", "b", "c"])
@pytest.mark.guarantee("G11")
def test_unresponsive_store_triggers_hedged_requests_and_the_first_response_wins(first: str) -> None:
    async def scenario() -> None:
        stores = Stores()
        question = stores.question("a", "b", "c", patience_s=0.0)
        await turns()
        assert [*stores.answers] == ["a", "b", "c"]
        assert not question.done()
        stores.answers[first].set_result(f"of {first}")
        assert await question == f"of {first}"
        await turns()
        assert sorted([first, *stores.let_go]) == ["a", "b", "c"], "the other requests are cancelled"

    run(scenario())


@pytest.mark.guarantee("G8")
def test_last_error_is_raised_when_all_stores_fail() -> None:
    async def scenario() -> None:
        stores = Stores()
        question = stores.question("a", "b")
        await turns()
        stores.answers["a"].set_exception(Unavailable("a is lost"))
        await turns()
        stores.answers["b"].set_exception(Unavailable("b is lost"))
        with pytest.raises(Unavailable, match="b is lost"):
            await question
        with pytest.raises(Unavailable, match="no store is connected"):
            await stores.question()

    run(scenario())


def test_unexpected_exception_propagates_without_trying_another_store() -> None:
    async def scenario() -> None:
        stores = Stores()
        question = stores.question("a", "b")
        await turns()
        stores.answers["a"].set_exception(TypeError("a bug"))
        with pytest.raises(TypeError, match="a bug"):
            await question
        assert [*stores.answers] == ["a"]

    run(scenario())


def test_cancelling_the_caller_cancels_all_requests() -> None:
    async def scenario() -> None:
        stores = Stores()
        question = stores.question("a", "b", patience_s=0.0)
        await turns()
        question.cancel()
        with pytest.raises(asyncio.CancelledError):
            await question
        await turns()
        assert sorted(stores.let_go) == ["a", "b"]

    run(scenario())


def test_gathering_waits_for_the_first_late_response_without_asking_again() -> None:
    async def run() -> None:
        stores = Stores()
        gathering = asyncio.ensure_future(responses_within(map(stores.store, "ab"), 0.0, first_s=FOR_EVER_S))
        for _ in range(20):
            await asyncio.sleep(0)
        stores.answers["b"].set_result("late")
        assert (await gathering, stores.let_go) == (["late"], ["a"])

    asyncio.run(run())
