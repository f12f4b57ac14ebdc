"""`App`: a group of handlers, as programs write and run it. docs/handlers.md has the whole story."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Literal, Protocol, TypeVar, overload

from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.actors.protocol.limits import WORKERS_MAX
from trilogue.actors.protocol.messages import Ack
from trilogue.client import Client, SyncClient
from trilogue.client.handlers import operating
from trilogue.client.handlers.calls import Function, Group
from trilogue.client.handlers.retries import DEFAULT_RETRY, RetryPolicy
from trilogue.client.handlers.worker import WorkerThread
from trilogue.client.history import SEQ_MAX, check_count
from trilogue.client.sync import with_client
from trilogue.cluster.asking import Known
from trilogue.cluster.launcher import join_system
from trilogue.cluster.local_workers import replace_older_code

Handler = TypeVar("Handler", bound=Function)


class App:
    """A group of handlers. Each message of their sessions counts once in that session's state, in the order of seq.

    `name` says whose states these are: several groups may handle the same sessions, each with its own. `begin` counts at the
    group's first start only: "first" handles all messages that are there, "now" only later ones.
    """

    def __init__(self, name: str, *, begin: Literal["first", "now"] = "first") -> None:
        if begin not in ("first", "now"):
            raise UsageError(f'begin={begin!r}: give "first" or "now"')
        self.group = Group(name, begins_now=begin == "now")

    def on(self, pattern: str, *, state: type = dict, retry: RetryPolicy = DEFAULT_RETRY) -> Callable[[Handler], Handler]:
        """``@app.on("order-*", state=Order)``: let a function ``(event, ctx)`` handle the sessions whose names match.

        The pattern is as a shell's; the first handler that matches has the session. `state` is the class of ``ctx.state``:
        dict, a dataclass or a pydantic model, with a default for each field. A plain function must not wait for anything, since
        it holds up its worker; an async one holds up only its session. `retry` says what happens when the function raises.
        """
        if not isinstance(pattern, str) or not pattern:
            raise UsageError('say which sessions the handler is for: @app.on("order-*")')

        def add(function: Handler) -> Handler:
            self.group.add(pattern, state, function, retry)
            return function

        return add

    def run(self, workers: int = 0, **ray_options: Any) -> None:
        """As `start`, and wait until Ctrl-C or SIGTERM, or until the workers are stopped or replaced."""
        with (
            contextlib.suppress(KeyboardInterrupt),
            self.start(workers, **ray_options) as running,
            contextlib.ExitStack() as ends,
        ):
            if threading.current_thread() is threading.main_thread():
                ends.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.default_int_handler))
            running.wait()

    def start(self, workers: int = 0, **ray_options: Any) -> Workers:
        """Start the workers, and return as soon as they work. They find the system as a `Client` does.

        With `workers=0` one thread of this program works. Otherwise so many Ray actors do, with these `ray_options`
        (`num_gpus`, `resources`, `runtime_env` …). They outlive this program, Ray restarts them, and they replace the group's
        former actors one by one: so the same call brings new code, or another number. A thread replaces this
        program's threads that run other code under the same name, as after a notebook cell is run again.

        Raises `UsageError`, `Unavailable` if no system answers, and `LaunchError` if an actor cannot start.
        """
        return start_workers(self.group, None, workers, ray_options)

    @overload
    def state(
        self, client: Client, session: str, *, after: Ack | int = 0, timeout_s: float | None = 60
    ) -> Coroutine[Any, Any, Any]: ...

    @overload
    def state(self, client: SyncClient, session: str, *, after: Ack | int = 0, timeout_s: float | None = 60) -> Any: ...

    def state(self, client: Client | SyncClient, session: str, *, after: Ack | int = 0, timeout_s: float | None = 60) -> Any:
        """The session's newest committed state; a new one if nothing was handled yet. With a `Client`, await it.

        `after` is an ack, or a seq: then it waits until that message is in the state. Raises `SessionParked` if the session
        waits for an operator before that message, and `Unavailable` after `timeout_s`.
        """
        if isinstance(after, Ack) and after.session != session:
            raise InvalidRange(f"after= is an ack of session {after.session!r}: give one of {session!r}")
        seq = after.seq if isinstance(after, Ack) else check_count("after", after, 0, SEQ_MAX)
        read = partial(operating.state, group=self.group, session=session, after=seq, timeout_s=timeout_s)
        return read(client) if isinstance(client, Client) else with_client(client, read)


class Running(Protocol):
    """One worker: a thread, or a Ray actor."""

    def stop(self) -> None:
        """Let it end after its commits. Returns at once."""

    def wait(self) -> None:
        """Wait until it has ended for good."""


class Workers:
    """The workers that `App.start` has started. As a context manager it stops them on exit."""

    def __init__(self, running: Sequence[Running]) -> None:
        self._running = running

    def stop(self) -> None:
        """End them, and wait for that. Running calls get ten seconds to commit; no other worker repeats them meanwhile."""
        for one in self._running:
            one.stop()
        self.wait()

    def wait(self) -> None:
        """Wait until they have ended: by `stop`, `trilogue handlers stop`, `trilogue down`, or because others replace them."""
        for one in self._running:
            one.wait()

    def __enter__(self) -> Workers:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.stop()


def start_workers(group: Group, known: Known | None, workers: int, ray_options: dict[str, Any]) -> Workers:
    """As `App.start`. `known` says where the system is, if a command has found it."""
    if not group.handlers:
        raise UsageError(f'{group.name} has no handler: add one with @app.on("PATTERN")')
    if check_count("workers", workers, 0, WORKERS_MAX):
        join_system(known)
        from trilogue.cluster.worker_actors import start_actors  # it imports Ray: not before the join

        return Workers(start_actors(group, workers, ray_options))
    if ray_options:
        raise UsageError(f"{', '.join(ray_options)}: options are for Ray actors, so give workers=1 or more")
    thread = WorkerThread(group, known.client() if known else Client())
    try:
        thread.ready.result()
    except BaseException:
        thread.stop()
        raise
    replace_older_code(group, thread)
    return Workers([thread])
