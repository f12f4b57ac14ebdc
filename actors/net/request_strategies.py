"""Request strategies: retry until a deadline, hedge across several stores, or gather responses with a timeout."""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from itertools import count, islice
from typing import Any

from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.timing.backoff import reconnect_after_s
from trilogue.actors.runtime.tasks import cancel_and_wait

type Ask[Answer] = Callable[[], Coroutine[Any, Any, Answer]]
"""A request to one store. Raises `Unavailable` or `Refused` on failure."""


def _wait_s(attempt: int) -> float:
    return reconnect_after_s(attempt, random.random())


def next_batch_items(answered_items: int) -> int:
    """Return how many items to request after a store has answered so many within its time slice.

    A store parses the whole request. If each repeated all that remain, a slower store would need more work for each item.
    """
    return max(1, 2 * answered_items)


async def retry_until[Answer](
    deadline: float,
    once: Callable[[], Awaitable[Answer]],
    failed: Callable[[Unavailable], object] = lambda _: None,
    wait_s: Callable[[int], float] = _wait_s,
) -> Answer:
    """Call `once` and return its result, retrying with increasing delays while it raises `Unavailable`.

    `failed` is called with each error. `wait_s` maps the attempt number (from 1) to the delay. After `deadline` (event loop
    time), the error is raised.
    """
    loop = asyncio.get_running_loop()
    for attempt in count(1):
        try:
            return await once()
        except Unavailable as error:
            if loop.time() >= deadline:
                raise
            failed(error)
        await asyncio.sleep(wait_s(attempt))
    raise AssertionError


async def first_response[Answer](
    asks: Iterable[Ask[Answer]], patience_s: float, *, at_once: int = 1, at_once_max: int = 64
) -> Answer:
    """Return the first successful response. Several requests may be executed, so they must be read-only.

    Starts `at_once` requests. One more request starts after each failure, and whenever `patience_s` passes without a response
    (hedged requests: Dean & Barroso, The Tail at Scale, CACM 2013). Raises the last error if all fail.
    """
    # `asyncio.staggered` is similar, but it is undocumented and swallows exceptions that indicate bugs.
    coming = iter(asks)
    asked: set[asyncio.Task[Answer]] = set()
    problem: Exception = Unavailable("no store is connected that could serve the request")
    try:
        while True:
            more = [asyncio.ensure_future(ask()) for ask in islice(coming, min(at_once, at_once_max - len(asked)))]
            asked.update(more)
            if not asked:
                raise problem
            timeout_s = patience_s if more else None
            done, asked = await asyncio.wait(asked, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            errors = {task: task.exception() for task in done}
            for task, error in errors.items():
                if error is None:
                    return task.result()
                if not isinstance(error, (Unavailable, Refused)):
                    raise error
                problem = error
            at_once = max(len(done), 1)
    finally:
        for task in asked:
            task.cancel()


async def responses_within[Answer](
    asks: Iterable[Ask[Answer]], patience_s: float, enough: int | None = None, *, first_s: float = 0.0
) -> list[Answer]:
    """Send all requests concurrently, and return the responses that arrive within `patience_s`.

    Return early once `enough` responses have arrived. If none arrives in time, wait another `first_s` for the first.
    """
    asked = [asyncio.ensure_future(ask()) for ask in asks]
    answers: list[Answer] = []

    async def collect(timeout_s: float, count: int | None) -> None:
        with contextlib.suppress(TimeoutError):
            for answer in asyncio.as_completed(asked, timeout=timeout_s):
                with contextlib.suppress(Unavailable, Refused):
                    answers.append(await answer)
                if len(answers) == count:
                    break

    try:
        await collect(patience_s, enough)
        if first_s and not answers:
            await collect(first_s, 1)
    finally:
        await cancel_and_wait(asked)
    return answers
