"""Resources: what a worker sets up once for all its calls, such as a pool, a client or a model."""

import asyncio
import contextlib
import inspect
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from typing import Any, Final

from trilogue.actors.protocol.errors import LaunchError, UsageError
from trilogue.actors.runtime.event_log import HANDLER_LOGS
from trilogue.durable.replay.asyncio_internals import repair_task_groups
from trilogue.values.type_hints.annotations import signature_of

logger = logging.getLogger(f"{HANDLER_LOGS}.resources")

type SetUp = Callable[[], Any]
type Resources = Mapping[SetUp, Any]
"""The value of each resource, by the function that sets it up."""
TEAR_DOWN_S_MAX: Final = 10.0

test_replacements: list[Resources] = []
"""The replaced resources of each open `TestSystem`, oldest first. A rebuild in that test uses them too."""


def name_of(set_up: object) -> str:
    return getattr(set_up, "__name__", f"{set_up!r:.100}")


def check_set_up(set_up: object) -> None:
    if not callable(set_up):
        raise UsageError(f"@app.resource applies to a function that returns or yields the resource, not to {set_up!r:.100}")
    try:
        signature_of(set_up).bind()
    except TypeError as error:
        raise UsageError(f"the resource {name_of(set_up)} must take no arguments: {error}") from None


def resource_in(resources: Resources, set_up: object) -> Any:
    try:
        return resources[set_up]  # type: ignore[index]
    except KeyError, TypeError:
        for known, value in resources.items():  # The worker keeps its resource if a notebook defines the function again.
            if callable(set_up) and _has_same_name(known, set_up):
                return value
        raise UsageError(f"{name_of(set_up)} is not a resource of this app: pass a function that has @app.resource") from None


def _has_same_name(first: Any, second: Any) -> bool:
    names = [(getattr(one, "__module__", ""), getattr(one, "__qualname__", "<")) for one in (first, second)]
    return names[0] == names[1] and not any("<" in name for _, name in names) and inspect.isfunction(second)


@contextlib.asynccontextmanager
async def opened(set_ups: Iterable[SetUp], replaced: Resources) -> AsyncIterator[Resources]:
    """Set up the resources in order, and tear them down in reverse order. Raises `LaunchError` if one cannot be set up."""
    repair_task_groups(asyncio.get_running_loop())
    values = dict(replaced)
    stack = contextlib.AsyncExitStack()
    try:
        for set_up in set_ups:
            try:
                if set_up not in values:
                    values[set_up] = await _enter(set_up, stack)
            except Exception as error:
                cause = f"{type(error).__name__}: {error}"
                raise LaunchError(f"the resource {name_of(set_up)} cannot be set up: {cause}") from error
        yield values
    finally:
        # The worker's own error is not raised in the generators, so the code after a bare `yield` always runs.
        try:
            async with asyncio.timeout(TEAR_DOWN_S_MAX):
                await stack.aclose()
        except Exception:
            logger.exception("a resource could not be torn down")


async def _enter(set_up: SetUp, stack: contextlib.AsyncExitStack) -> Any:
    # Plain code runs in the worker's thread, because objects such as SQLite's connections belong to the thread that made them.
    function = inspect.unwrap(set_up)
    made = set_up()
    if inspect.isasyncgenfunction(function):
        manager: Any = contextlib.asynccontextmanager(lambda: made)() if inspect.isasyncgen(made) else made
        return await _enter_manager(manager, stack)
    if inspect.isgeneratorfunction(function):
        return await _enter_manager(contextlib.contextmanager(lambda: made)() if inspect.isgenerator(made) else made, stack)
    return await made if inspect.iscoroutine(made) else made


async def _enter_manager(manager: Any, stack: contextlib.AsyncExitStack) -> Any:
    """Enter a context manager. Its exit never sees an exception, not even that of a later resource's tear-down."""
    if hasattr(manager, "__aenter__"):
        value = await manager.__aenter__()
        stack.push_async_callback(manager.__aexit__, None, None, None)
    else:
        value = manager.__enter__()
        stack.callback(manager.__exit__, None, None, None)
    return value
