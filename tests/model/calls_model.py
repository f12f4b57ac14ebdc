"""An executable model of calls to one durable actor. It shares no code with the product.

`explore` visits every reachable state of two competing workers, a caller and one observer: a late fetcher or a read-only
caller. A worker may crash before each of its steps, a fetcher may lose its writer at each step, and a read-only call may reach
a writer that was replaced. Observers change nothing that others see, so one at a time covers all their combinations.

The actor's state is the sequence of workers that ran its calls, and a call's result is the state after it. So the two workers
compute different results for the same call, as they would for a method that reads a clock.
"""

from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple

from state_space import Violation, reachable

RESULTS_MAX = 2
WORKERS = "AB"
RULES = {
    "conditional": "A commit is stored only if it directly follows the commit that its call started from.",
    "result in commit": "A result is part of the commit that has the call's effects.",
    "reply after commit": "A result is sent only after its commit is stored.",
    "keep results": "A commit keeps its predecessor's results, unless they are archived.",
    "archive before drop": "The results of a full commit are archived before the next commit is written.",
    "archive after load": "A worker that loads a full commit archives its results again.",
    "wait before lookup": "A late fetcher begins to wait for commits before it looks for its result.",
    "commit before archive": "A lookup reads the newest commit first, and the archive second.",
    "look again": "A commit that passes a late fetcher's call without its result causes a lookup.",
    "confirm writer": "The stores confirm the writer after a read-only call has arrived.",
    "fresh state": "A read-only call uses the commit that the writer names, or a later one.",
}

Results = frozenset[tuple[int, str]]


class Commit(NamedTuple):
    """Each commit handles one call, so its cursor is the length of its state."""

    state: str = ""
    results: Results = frozenset()

    @property
    def is_full(self) -> bool:
        return len(self.results) >= RESULTS_MAX


class Worker(NamedTuple):
    commit: Commit | None = None  # The commit in memory.
    unarchived: Results = frozenset()
    proposed: Commit | None = None


class Observer(NamedTuple):
    step: str = "begin"
    seq: int = 0  # The call to fetch, or the last call that had returned when the read-only call began.
    is_waiting: bool = False  # True while the writer checks each new commit for the result of call `seq`.
    read: Results | Commit | int | None = None  # What the previous step has read.
    epoch: int = 0  # The writer that serves the read-only call.
    must_look_again: bool = False


class State(NamedTuple):
    stored: int = 0  # The number of stored calls.
    newest: Commit = Commit()  # Older commits may be trimmed, so nothing reads them.
    archive: Results = frozenset()
    workers: tuple[Worker, ...] = (Worker(),) * len(WORKERS)
    replies: Results = frozenset()  # The results that the caller has received.
    stale_cursor: int | None = None  # After a takeover, the last cursor that the former writer knows.
    observer: Observer = Observer()

    @property
    def cursor(self) -> int:
        return len(self.newest.state)

    @property
    def epoch(self) -> int:
        return int(self.stale_cursor is not None)

    def with_worker(self, at: int, worker: Worker) -> State:
        return self._replace(workers=(*self.workers[:at], worker, *self.workers[at + 1 :]))

    def observing(self, step: str, **changes: object) -> State:
        return self._replace(observer=self.observer._replace(step=step, **changes))


Steps = Iterator[tuple[str, State]]


class Model:
    """Generates the possible steps of all processes. They obey every rule except `left_out`."""

    def __init__(self, calls: int, left_out: str) -> None:
        self._calls = calls
        self._follows = {rule: rule != left_out for rule in RULES}

    def steps(self, now: State, observer: Callable[[Model, State], Steps]) -> Steps:
        if now.stored < self._calls:
            yield "the caller stores a call", now._replace(stored=now.stored + 1)
        for at, name in enumerate(WORKERS):
            yield from ((f"worker {name} {what}", then) for what, then in self._worker(now, at))
        yield from observer(self, now)

    def _worker(self, now: State, at: int) -> Steps:
        follows, (commit, unarchived, proposed) = self._follows, now.workers[at]
        if commit is None:
            due = now.newest.results if now.newest.is_full and follows["archive after load"] else frozenset()
            yield "loads the commit", now.with_worker(at, Worker(now.newest, due))
            return
        yield "crashes", now.with_worker(at, Worker())
        if unarchived:
            archived = now._replace(archive=now.archive | unarchived)
            yield "archives", archived.with_worker(at, Worker(commit, frozenset(), proposed))
            if follows["archive before drop"]:
                return
        if proposed is not None:
            yield from self._commit(now, at)
        elif len(commit.state) < now.stored:
            state = commit.state + WORKERS[at]
            result = frozenset([(len(state), state)])
            kept = commit.results if follows["keep results"] and not commit.is_full else frozenset()
            proposed = Commit(state, kept | result if follows["result in commit"] else kept)
            replied = now if follows["reply after commit"] else now._replace(replies=now.replies | result)
            yield "runs a call", replied.with_worker(at, Worker(commit, unarchived, proposed))

    def _commit(self, now: State, at: int) -> Steps:
        commit, unarchived, proposed = now.workers[at]
        if commit != now.newest and self._follows["conditional"]:
            yield "has a conflict", now.with_worker(at, Worker())
            return
        result = frozenset([(len(proposed.state), proposed.state)])
        if proposed.is_full:
            unarchived |= proposed.results
        if not self._follows["result in commit"]:  # The result gets a write of its own.
            unarchived |= result
        then = now._replace(newest=proposed, replies=now.replies | result).with_worker(at, Worker(proposed, unarchived))
        if then.observer.is_waiting and then.observer.seq <= then.cursor:
            if then.observer.seq in dict(proposed.results) or not self._follows["look again"]:
                then = _fetched(then, proposed.results)
            else:
                then = then.observing(then.observer.step, is_waiting=False, must_look_again=True)
        yield "commits", then

    def fetcher(self, now: State) -> Steps:
        """Fetch the result of any stored call, beginning at any time."""
        follows, (step, seq, _, read, _, must_look_again) = self._follows, now.observer
        if step == "begin":
            for seq in range(1, now.stored + 1):
                yield (
                    f"a fetch of call {seq} begins",
                    now.observing("read first", seq=seq, is_waiting=follows["wait before lookup"]),
                )
        elif step == "read first":
            yield (
                "the lookup reads",
                now.observing("read second", read=now.newest if follows["commit before archive"] else now.archive),
            )
        elif step == "read second":
            commit, archive = (read, now.archive) if follows["commit before archive"] else (now.newest, read)
            if seq <= len(commit.state):
                yield "the lookup ends", _fetched(now, commit.results | archive)
            else:
                yield "the lookup is too early", now.observing("wait", is_waiting=not must_look_again, read=None)
        elif step == "wait" and must_look_again:
            yield "another lookup begins", now.observing("read first", must_look_again=False)
        elif step == "wait" and seq <= now.cursor:
            raise Violation(f"stuck: call {seq} is handled, but its fetcher still waits")
        if step not in ("begin", "done"):
            yield "the writer crashes, and the fetcher loses its connection", now._replace(observer=Observer())

    def reader(self, now: State) -> Steps:
        """Make a read-only call through either writer, beginning at any time. A former writer may not know of its successor."""
        step, seq, _, number, epoch, _ = now.observer
        if not now.epoch:
            yield "a new writer takes over", now._replace(stale_cursor=now.cursor)
        if step == "begin":
            returned = max(dict(now.replies), default=0)
            for epoch in range(now.epoch + 1):
                yield f"a read-only call reaches writer {epoch}", now.observing("confirm", seq=returned, epoch=epoch)
        elif step == "confirm" and (epoch == now.epoch or not self._follows["confirm writer"]):
            yield "the writer is confirmed", now.observing("relay")
        elif step == "relay":
            yield (
                "the writer names its commit",
                now.observing("run", read=now.cursor if epoch == now.epoch else now.stale_cursor),
            )
        elif step == "run":
            for commit in (worker.commit for worker in now.workers):
                if commit is None or (len(commit.state) < number and self._follows["fresh state"]):
                    commit = now.newest
                if len(commit.state) < seq:
                    raise Violation(f"stale: a read-only call saw {commit.state!r} after call {seq} had returned")


def _fetched(now: State, results: Results) -> State:
    seq = now.observer.seq
    if (result := dict(results).get(seq)) != now.newest.state[:seq]:
        raise Violation(f"missing: the fetcher of call {seq} got {result!r}, and the state is {now.newest.state!r}")
    return now._replace(observer=Observer("done"))


def _check_replies(now: State) -> None:
    for seq, result in now.replies:
        if seq <= now.cursor and result != now.newest.state[:seq]:
            raise Violation(f"changed: the caller of call {seq} got {result!r}, but the state is {now.newest.state!r}")


def explore(observer: Callable[[Model, State], Steps], calls: int, left_out: str = "") -> Collection[State]:
    """Visit and return all reachable states, breadth first. Raises `Violation`."""
    model = Model(calls, left_out)
    return reachable(State(), lambda now: model.steps(now, observer), _check_replies)
