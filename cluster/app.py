"""`App`: the public API for defining and running a group of handlers. See docs/guides/actors/handlers.md."""

import math
import signal
import sys
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from datetime import datetime, timedelta
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, overload

from trilogue.actors.protocol.errors import InvalidRange, UsageError
from trilogue.actors.protocol.ids import plain_text
from trilogue.actors.protocol.limits import WORKERS_MAX
from trilogue.actors.protocol.messages import Ack
from trilogue.actors.protocol.plain_numbers import plain_number
from trilogue.actors.runtime.process import rare_collections
from trilogue.client import Client, SyncClient, sync
from trilogue.client.connection.queries import SEQ_MAX, check_count
from trilogue.cluster.reloading import actors_started, lasting_group, thread_started
from trilogue.cluster.steps.ray_steps import own_ray_work
from trilogue.commits.calls.continuations import choice_of
from trilogue.commits.calls.schedules import Duration
from trilogue.durable.handlers.actor_classes import add_actor_class
from trilogue.durable.handlers.group import Function, Group
from trilogue.durable.handlers.limit import Limit, limit_settings
from trilogue.durable.management import deploy_check, listing, operator_commands, rebuilding
from trilogue.durable.management.failed_calls import selected_calls
from trilogue.durable.management.resuming import Included, resume_all
from trilogue.durable.management.unfinished_calls import CallQuery, UnfinishedCall, classes_of
from trilogue.durable.retries import DEFAULT_RETRY, RetryPolicy
from trilogue.durable.workers.worker_thread import WorkerThread

if TYPE_CHECKING:
    import pyarrow

    from trilogue.cluster.on_ray.workers import WorkerActor
    from trilogue.cluster.running.locate import LocatedSystem


class App:
    """A set of actor classes and handlers. Each call or message affects its session's state exactly once, in seq order.

    Args:
        name: The app's name. Several apps may handle the same sessions, each with its own states.
        begin: Where the app begins at its first start. "first" handles all existing messages, and "now" skips them. A
            `datetime` with a time zone skips those that were stored before it. Without `begin`, the app handles all, but its
            workers refuse to start if another app has handled any of them.
        backfill: The patterns that were added after the first start, and that shall handle their stored messages all the
            same. The pattern of a class is "Account/*".
        retired: The names of actor classes that the app no longer has. A worker refuses to start if it lacks any other class
            of the app that has actors, unless it is a rollback. The states of a retired class are kept.
    """

    def __init__(
        self,
        name: str,
        *,
        begin: Literal["first", "now"] | datetime | None = None,
        backfill: Iterable[str] = (),
        retired: Iterable[str] = (),
    ) -> None:
        if isinstance(begin, datetime):
            if begin.utcoffset() is None:
                raise UsageError(f"begin={begin} has no time zone: pass tzinfo=UTC, or call .astimezone() for local time")
        elif begin not in ("first", "now", None):
            raise UsageError(f'begin={begin!r:.100}: give "first", "now" or a datetime with a time zone')
        group = Group(name)
        group.begin, group.backfill = begin, _texts("backfill", backfill, 'patterns, such as ["order-*"]')
        group.retired = _texts("retired", retired, 'the names of former classes, such as ["Account"]')
        self.group = lasting_group(group, sys._getframe(1))

    @overload
    def actor[A](self, cls: type[A], /) -> type[A]: ...

    @overload
    def actor[A](
        self,
        /,
        *,
        name: str | None = None,
        retry: RetryPolicy = DEFAULT_RETRY,
        concurrency: int | None = None,
        lend_permits: bool | None = None,
    ) -> Callable[[type[A]], type[A]]: ...

    def actor[A](
        self,
        cls: type[A] | None = None,
        /,
        *,
        name: str | None = None,
        retry: RetryPolicy = DEFAULT_RETRY,
        concurrency: int | None = None,
        lend_permits: bool | None = None,
    ) -> Any:
        """Make a dataclass or a pydantic model an actor class: `@app.actor`. Call its instances with `Client.actor`.

        The fields are an actor's durable state, and need defaults. The public methods can be called, one call at a time for
        each actor. A method may take a `Context` as its first parameter after `self`. A plain method must not block.

        Args:
            cls: The class.
            name: The name used in sessions and routes, by default the name of the Python class. If you rename the class, pass
                the old name here to keep the states.
            retry: The policy that applies when a one-way or scheduled call raises, or any call that has done work.
            concurrency: The limit on concurrent calls of the class's async methods, across all its actors and all workers.
                Other calls wait; the wait does not count towards a `RetryPolicy`'s `timeout_s`. The limit can be exceeded in
                two cases. If a worker is paused, blocked or cut off from partition 0 for 3 s, its running calls are no longer
                counted. Work that outlives its call is not counted either, such as a step's thread after a timeout.
            lend_permits: With True, a call that only waits for a named limit or a thread does not count towards `concurrency`,
                so it must hold no lock or connection that the cap is meant to bound. Otherwise it counts, and the worker warns
                if that holds up other callers for long. False turns that warning off, and also counts a call while
                its step waits for a retry.
        """

        def add(cls: type[A]) -> type[A]:
            add_actor_class(self.group, cls, plain_text(name), retry, concurrency, lend_permits)
            return cls

        return add if cls is None else add(cls)

    def on[Handler: Function](
        self, pattern: str, *, state: type = dict, retry: RetryPolicy = DEFAULT_RETRY, concurrency: int | None = None
    ) -> Callable[[Handler], Handler]:
        """Register a function `(event, ctx)` as a handler: `@app.on("order-*", state=Order)`.

        A plain function must not block, because it would stall its whole worker. An async function delays only its own session.

        Args:
            pattern: A shell-style pattern for session names. A session belongs to the first handler that matches.
            state: The class of `ctx.state`: `dict`, or a dataclass or pydantic model with a default for each field.
            retry: The policy that applies when the function raises.
            concurrency: The most sessions in which an async function runs at once, across all workers, as for `actor`. It is
                also the most threads that each worker has for the function's steps, and so bounds their connections.
        """
        if not isinstance(pattern, str) or not pattern:
            raise UsageError('pass a pattern for the sessions to handle: @app.on("order-*")')

        def add(function: Handler) -> Handler:
            self.group.add(plain_text(pattern), state, function, retry, concurrency)
            return function

        return add

    def resource[SetUp: Callable[[], Any]](self, set_up: SetUp, /) -> SetUp:
        """Register a function that sets up a pool, a client or a model once in each worker: `@app.resource`.

        The function takes no arguments, and may be async. It returns the resource, or yields it and then tears it down. Methods
        and handlers get the value with ``ctx.resource(function)``. A worker takes no calls until all its resources are set up,
        in the order of their definition. If a set-up raises, the worker does not start, and `start` raises `LaunchError`.
        """
        self.group.add_resource(set_up)
        return set_up

    def limit(self, name: str, *, rate: float | None = None, per: Duration = 1, concurrency: int | None = None) -> Limit:
        """Define a limit on the use of an outside service, for all workers and classes: ``async with limit(cost=3):``.

        Uses wait in turn. The wait counts neither towards a `RetryPolicy`'s `timeout_s`, nor towards the default timeout of an
        awaited call. Nothing is stored, so a worker that is cut off for 3 s can exceed the concurrency, and a restart of the
        system together with its workers begins a new period. Raises `UsageError` or `InvalidRange` for an invalid argument.

        Args:
            name: Identifies the limit within this app.
            rate: The highest total cost of the uses that begin within any period.
            per: The length of a period, in seconds or as a `timedelta`.
            concurrency: The most uses at a time.
        """
        return Limit(limit_settings(self.group.name, name, rate, per, concurrency))

    def run(self, workers: int = 0, **ray_options: Any) -> None:
        """Call `start`, then block until Ctrl-C or SIGTERM, or until the workers are stopped or replaced.

        Unlike `start`, this waits for a system whose address is known, but which does not respond. In the main thread, it makes
        garbage collections rarer until it returns, unless the program has called `gc.set_threshold`.
        """
        with (
            suppress(KeyboardInterrupt),
            start_workers(self.group, None, workers, ray_options, waits=True) as running,
            ExitStack() as cleanup,
        ):
            if threading.current_thread() is threading.main_thread():
                cleanup.callback(signal.signal, signal.SIGTERM, signal.signal(signal.SIGTERM, signal.default_int_handler))
                cleanup.enter_context(rare_collections())
            running.wait()

    def start(self, workers: int = 0, **ray_options: Any) -> Workers:
        """Start the workers and return once they are running. They locate the system as a `Client` does.

        Ray workers run on the Ray that this program is connected to, or else on the system's. They outlive this program unless
        their Ray ends with it, and Ray restarts them. They replace the app's previous Ray workers one by one, so
        calling `start` again deploys new code or changes the number of workers. A new worker thread stops this program's other
        threads of the same app if their code differs. In a notebook, all workers that earlier cells have started stop.
        A worker keeps the classes, handlers and resources that the app had at its start.

        Args:
            workers: The number of Ray actors, or 0 to run one thread in this program.
            **ray_options: Ray options for the actors, such as `num_gpus`, `resources` or `runtime_env`.

        Raises:
            UsageError: The app has no handler, an argument is invalid, or the code cannot be sent to the workers.
            Unavailable: No system responds. If it responds but cannot store messages, the call waits.
            LaunchError: The actors do not fit or cannot start, or a resource cannot be set up. The previous workers remain.
        """
        return start_workers(self.group, None, workers, ray_options)

    # This overload is first because pyright selects the first one for a client of unknown type, such as a fixture's.
    @overload
    def state(self, client: SyncClient, session: str, *, after: Ack | int = 0, timeout_s: float | None = 60) -> Any: ...

    @overload
    def state(
        self, client: Client, session: str, *, after: Ack | int = 0, timeout_s: float | None = 60
    ) -> Coroutine[Any, Any, Any]: ...

    def state(self, client: Client | SyncClient, session: str, *, after: Ack | int = 0, timeout_s: float | None = 60) -> Any:
        """Return the session's latest committed state, or a default state if nothing was handled. With a `Client`, await it.

        If `after` is an ack or a seq, the call waits until the state includes that message. Raises `SessionParked` if the
        session is parked before that message, its subclass `SessionRetrying` if retries will take more than 4 seconds, and
        `Unavailable` after `timeout_s` seconds.
        """
        if isinstance(after, Ack) and after.session != session:
            raise InvalidRange(f"after= is an ack of session {after.session!r}: give an ack of {session!r}")
        seq = after.seq if isinstance(after, Ack) else check_count("after", after, 0, SEQ_MAX)
        read = partial(operator_commands.state, group=self.group, session=session, after=seq, timeout_s=plain_number(timeout_s))
        return _call_with(client, read)

    @overload
    def ids(self, client: Client, of: type | str) -> Coroutine[Any, Any, list[str]]: ...

    @overload
    def ids(self, client: SyncClient, of: type | str) -> list[str]: ...

    def ids(self, client: Client | SyncClient, of: type | str) -> Any:
        """Return the sorted ids of a class's actors, or the sessions of a handler's pattern. With a `Client`, await it.

        An actor or session is listed only if it has a committed state. A forgotten one has no state. The result is not a
        snapshot: an actor that is created or forgotten during the call may be missing. Raises `UsageError` if the app has no
        such handler, and `Forbidden` if the token is restricted.
        """
        return _call_with(client, partial(listing.ids, selection=listing.select(self.group, of)))

    @overload
    def calls(
        self,
        client: Client,
        of: type | None = None,
        *,
        status: str | None = None,
        waits_for: str | None = None,
        method: str | None = None,
        error_type: str | None = None,
        since: datetime | timedelta | None = None,
        until: datetime | timedelta | None = None,
    ) -> Coroutine[Any, Any, list[UnfinishedCall]]: ...

    @overload
    def calls(
        self,
        client: SyncClient,
        of: type | None = None,
        *,
        status: str | None = None,
        waits_for: str | None = None,
        method: str | None = None,
        error_type: str | None = None,
        since: datetime | timedelta | None = None,
        until: datetime | timedelta | None = None,
    ) -> list[UnfinishedCall]: ...

    def calls(
        self,
        client: Client | SyncClient,
        of: type | None = None,
        *,
        status: str | None = None,
        waits_for: str | None = None,
        method: str | None = None,
        error_type: str | None = None,
        since: datetime | timedelta | None = None,
        until: datetime | timedelta | None = None,
    ) -> Any:
        """Return the first unfinished call of each actor, sorted by class and id. With a `Client`, await it.

        With ``status="failed"``, return instead the calls that have ended with an error or were skipped, that have not expired,
        and that nothing has continued. The result is not a snapshot. Raises `Forbidden` if the token is restricted.

        Args:
            client: An open client.
            of: Only this actor class.
            status: Only calls with this `UnfinishedCall.status`.
            waits_for: Only calls that wait for a "signal", "sleep", "actor" or "limit", or for one by name: "signal:approval".
            method: Only calls of the method with this name.
            error_type: Only failed calls whose error's class has this name, such as "KeyError".
            since: Only calls that have failed at this time or later. A `timedelta` is an age.
            until: Only calls that have failed before this time, which may be an age too.
        """
        since, until = plain_number(since), plain_number(until)
        classes = classes_of(self.group, of)
        query = CallQuery(classes, status, waits_for, method=method, error_type=error_type, since=since, until=until)
        return _call_with(client, partial(selected_calls, query=query))

    @overload
    def resume(
        self,
        client: Client,
        calls: Iterable[UnfinishedCall],
        *,
        anyway: bool = False,
        afresh: bool = False,
        include_closed: bool = False,
        include_refusals: bool = False,
    ) -> Coroutine[Any, Any, list[int | None]]: ...

    @overload
    def resume(
        self,
        client: SyncClient,
        calls: Iterable[UnfinishedCall],
        *,
        anyway: bool = False,
        afresh: bool = False,
        include_closed: bool = False,
        include_refusals: bool = False,
    ) -> list[int | None]: ...

    def resume(
        self,
        client: Client | SyncClient,
        calls: Iterable[UnfinishedCall],
        *,
        anyway: bool = False,
        afresh: bool = False,
        include_closed: bool = False,
        include_refusals: bool = False,
    ) -> Any:
        """Resume failed or parked calls that `calls` has returned, as `CallHandle.resume` does. With a `Client`, await it.

        Return the seq under which each call goes on, which may not have run yet. A failed call gets a new seq, and a parked one
        keeps its own, or has 0 if it is scheduled. The result is None for a call that is left out, has expired, was deleted, or
        is no longer parked. Calls that are closed by now and refusals are left out, with a warning in the log that counts them.

        A failure is resumed only once, so repeat this after `Unavailable` or a crash. Raises `UsageError` for any other call,
        or for both choices at once. Raises `Forbidden`.

        Args:
            client: An open client.
            calls: What `calls` has returned for the status "failed" or "parked".
            anyway: Let each call continue, although its recorded past may no longer hold.
            afresh: Run each call from its first line under a new `Context.key`, which repeats its finished steps.
            include_closed: Also resume closed calls.
            include_refusals: Also resume refusals. Those that `calls` has selected by `error_type` are resumed in any case.
        """
        included, choice = Included(include_closed, include_refusals), choice_of(anyway=anyway, afresh=afresh)
        classes = classes_of(self.group, None)
        return _call_with(client, partial(resume_all, classes=classes, calls=calls, included=included, choice=choice))

    @overload
    def check(self, client: Client, *, anyway: Sequence[str] = ()) -> Coroutine[Any, Any, deploy_check.CheckReport]: ...

    @overload
    def check(self, client: SyncClient, *, anyway: Sequence[str] = ()) -> deploy_check.CheckReport: ...

    def check(self, client: Client | SyncClient, *, anyway: Sequence[str] = ()) -> Any:
        """Report which unfinished calls would park if this program's code were deployed. With a `Client`, await it.

        Each call that has begun is replayed in this process, with the app's resources, up to its first new work. No step runs,
        and nothing is stored, sent or emitted. Workers may keep running. Raises `Unavailable` or `Forbidden`, and `LaunchError`
        if a resource cannot be set up.

        Args:
            client: An open client with an unrestricted token.
            anyway: The ids of reasons to accept. Their calls get the choice `anyway`, even if they are not parked yet. The
                report then has the reasons that remain.
        """
        return _call_with(client, partial(deploy_check.check, group=self.group, anyway=anyway))

    # As for `state`: the result is `Any` to a type checker, because pyarrow has no type hints.
    @overload
    def table(self, client: SyncClient, of: type | str) -> pyarrow.Table: ...

    @overload
    def table(self, client: Client, of: type | str) -> Coroutine[Any, Any, pyarrow.Table]: ...

    def table(self, client: Client | SyncClient, of: type | str) -> Any:
        """Return an Arrow table with one state for each item of `ids`, in the same order. With a `Client`, await it.

        The first column is `id` for actors and `session` otherwise, followed by one column for each field. Each row is a
        committed state. The table is not a snapshot, because the rows are read one after another. Raises `UsageError` if a
        value does not fit its column.
        """
        from trilogue.durable.management import state_tables  # Imported lazily, because Arrow is slow to load.

        return _call_with(client, partial(state_tables.table, selection=listing.select(self.group, of)))

    @overload
    def batches(self, client: Client, of: type | str) -> AsyncGenerator[pyarrow.RecordBatch]: ...

    @overload
    def batches(self, client: SyncClient, of: type | str) -> Iterator[pyarrow.RecordBatch]: ...

    def batches(self, client: Client | SyncClient, of: type | str) -> Any:
        """Iterate over the rows of `table` in unordered batches, with bounded memory. With a `Client`, use ``async for``."""
        from trilogue.durable.management import state_tables

        read = partial(state_tables.batches, selection=listing.select(self.group, of))
        return read(client) if isinstance(client, Client) else _iterate_with(client, read)

    @overload
    def rebuild(self, client: Client, of: type | str) -> Coroutine[Any, Any, rebuilding.RebuildReport]: ...

    @overload
    def rebuild(self, client: SyncClient, of: type | str) -> rebuilding.RebuildReport: ...

    def rebuild(self, client: Client | SyncClient, of: type | str) -> Any:
        """Replace states by replaying their stored messages through this program's code. With a `Client`, await it.

        Nothing is sent and no step runs. Pending timers, results and the numbering of outgoing messages are kept. Workers may
        keep running. If a session cannot be replayed exactly, it keeps its state, and `refused` in the returned report says
        why. If the call raises `Unavailable`, some states may already be rebuilt, and the call is safe to repeat. It also
        raises the same errors as `ids`, and `UsageError` if `of` selects no state.

        Args:
            client: An open client with an unrestricted token.
            of: An actor class, a handler's pattern, or the name of one session.
        """
        return _call_with(client, partial(rebuilding.rebuild, selections=[listing.select(self.group, of)]))


def _call_with(client: Client | SyncClient, work: Callable[[Client], Coroutine[Any, Any, Any]]) -> Any:
    return work(client) if isinstance(client, Client) else sync.with_client(client, work)


def _iterate_with[Item](client: SyncClient, start: Callable[[Client], AsyncGenerator[Item]]) -> Iterator[Item]:
    items: AsyncGenerator[Item] | None = None

    async def following(inner: Client) -> Item | None:
        nonlocal items
        items = items or start(inner)
        return await anext(items, None)

    while (item := sync.with_client(client, following)) is not None:
        yield item


class Workers:
    """The workers started by `App.start`. As a context manager, it stops them on exit.

    If another Ray job is inside such a block for the same app, the last job to leave stops the workers.
    """

    def __init__(
        self,
        running: "Sequence[WorkerThread | WorkerActor]",  # noqa: UP037
        block: Callable[[], AbstractContextManager[object]] | None = None,
    ) -> None:
        self._running = running
        self._block = block
        self._ended: Callable[[], None] = lambda: None
        self._exits = ExitStack()

    def stop(self) -> None:
        """Stop the workers and wait for them.

        Running handlers get 10 s to commit. During that time, no other worker runs their events again.
        """
        for one in self._running:
            one.stop()
        self.wait()

    def wait(self) -> None:
        """Wait until the workers exit: after `stop`, `trilogue handlers stop`, `trilogue down`, or when they are replaced."""
        for one in self._running:
            one.wait()
        self._ended()

    def __enter__(self) -> Workers:
        if self._block is None:
            self._exits.callback(self.stop)
        else:
            self._exits.enter_context(self._block())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._exits.close()
        self._ended()


def start_workers(
    group: Group, known: LocatedSystem | None, workers: int, ray_options: dict[str, Any], *, waits: bool = False
) -> Workers:
    """Implement `App.start`. `known` is the system's location if the caller has already looked it up, otherwise None.

    If `waits` is true, a worker thread waits for a system that does not respond at all.
    """
    if not group.handlers:
        raise UsageError(f'{group.name} has no handler: add one with @app.actor or @app.on("PATTERN")')
    group.prepare()
    if workers := check_count("workers", workers, 0, WORKERS_MAX):
        from trilogue.cluster.on_ray.worker_homes import find_home  # Slow to import, and only needed for Ray actors.

        home = find_home(known)
        # These import Ray, so they must come after joining the cluster.
        from trilogue.cluster.on_ray.deploys import deploy
        from trilogue.cluster.on_ray.workers import holding

        actors = deploy(group, workers, ray_options, home)
        running = Workers(actors, partial(holding, home.namespace, group.name, actors))
        running._ended = actors_started(group.snapshot(), known.client if known else Client, running.stop)
        return running
    if ray_options:
        raise UsageError(f"{', '.join(ray_options)}: options are for Ray actors, so give workers=1 or more")
    options: dict[str, Any] = {"connect_timeout_s": math.inf} if waits else {}
    group = group.snapshot()
    thread = WorkerThread(group, known.client(**options) if known else Client(**options), wrap_step=own_ray_work)
    try:
        thread.wait_until_ready()
    except BaseException:
        thread.stop()
        raise
    thread_started(group, thread)
    return Workers([thread])


def _texts(option: str, given: object, what: str) -> tuple[str, ...]:
    items = [*given] if isinstance(given, Iterable) and not isinstance(given, str) else None
    if items is None or not all(isinstance(one, str) for one in items):
        raise UsageError(f"{option}={given!r:.100}: give a list of {what}")
    return tuple(map(plain_text, items))
