"""An executable model of one actor's change log. It shares no code with the product.

`explore` visits every reachable state of two workers that both believe that they own the session. A worker may crash before
each of its steps, the response to a write may be lost, and a trim may arrive at any later time. One *event* may also happen at
any time: an operator's commit that keeps the state, an operator's forgetting, or a handler that forgets its own session.

The state has one letter for each call, which names the worker that ran it. Letters are capitals until the session is forgotten.
A call adds its letter to the tail, moves the tail to a chunk, writes a snapshot of one chunk per letter, or puts the whole
state into the commit. The chunks that a commit lists, followed by its tail, must spell its state.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from state_space import Violation, reachable

WORKERS = "AB"
EVENTS = ("operator commits", "operator forgets", "handler forgets")
RULES = {
    "conditional": "A commit is stored only if it directly follows the commit that its call started from.",
    "chunks first": "Chunks are written before the commit that lists them.",
    "list own chunks": "A commit lists only the seqs that its writer has certainly stored.",
    "trim after commit": "Chunks are trimmed only once the commit that replaces them is stored.",
    "trim own past": "A trim ends at the new log's first chunk, or after the former log's last one.",
    "reload outdated": "A reader that misses a chunk loads the newest commit.",
    "check commit": "A writer that has read the chunks' last seq continues only if its commit is still the newest.",
    "seq before commit": "It reads that seq first, and the commit second.",
    "hold first": "An operator replaces the commit with a hold before anything is deleted.",
    "operator takes number": "An operator takes the next chunk's number before it deletes the chunks.",
    "handler takes number": "So does a worker whose handler has forgotten the session.",
    "delete if unchanged": "That worker deletes the chunks only if none was added since it took the number.",
    "commit remains": "It deletes them only if the forgetting commit is the newest, and is not deleted yet.",
}


class Commit(NamedTuple):
    number: int = 1
    state: str = "X"  # Only the checks read this.
    seqs: tuple[int, ...] = (1,)
    tail: str = ""
    kind: str = "normal"  # Or "hold", "forgets" or "deleted".
    is_after_forgetting: bool = False


class Worker(NamedTuple):
    step: str = "load"
    commit: Commit | None = None  # The commit in memory.
    proposed: Commit | None = None
    unwritten: tuple[str, ...] = ()
    head: int = 0  # The chunks' last seq, as far as this worker knows.


class State(NamedTuple):
    newest: Commit = Commit()
    chunks: tuple[str | None, ...] = ("X",)  # By seq. None if trimmed or deleted.
    workers: tuple[Worker, ...] = (Worker(),) * len(WORKERS)
    trims: frozenset[int] = frozenset()  # Those in flight, each as the last seq that it removes.
    event: str = "ahead"  # The next step of the event, or "over".
    calls: int = 0
    lost_responses: int = 0
    numbers_taken: int = 0

    def with_worker(self, at: int, worker: Worker) -> State:
        return self._replace(workers=(*self.workers[:at], worker, *self.workers[at + 1 :]))

    def with_chunk(self, body: str) -> State:
        return self._replace(chunks=(*self.chunks, body))

    def without_chunks(self, upto: int) -> State:
        return self._replace(chunks=tuple(None if seq <= upto else body for seq, body in enumerate(self.chunks, 1)))

    def spelled_by(self, commit: Commit) -> str | None:
        """Return the state that a reader of this commit gets, or None if it misses a chunk."""
        bodies = [self.chunks[seq - 1] if seq <= len(self.chunks) else None for seq in commit.seqs]
        return None if None in bodies else "".join(bodies) + commit.tail


Steps = Iterator[tuple[str, State]]


class Model:
    """Generates the possible steps of all processes. They obey every rule except `left_out`."""

    def __init__(self, event: str, calls: int, left_out: str) -> None:
        self._event = event
        self._calls = calls
        self._follows = {rule: rule != left_out for rule in RULES}

    def steps(self, now: State) -> Steps:
        for upto in now.trims:
            yield f"chunks up to {upto} are trimmed", now.without_chunks(upto)._replace(trims=now.trims - {upto})
        yield from self._operator(now)
        for at, name in enumerate(WORKERS):
            worker = now.workers[at]
            if worker != Worker():
                yield f"worker {name} crashes", now.with_worker(at, Worker())
            for what, then, changed in getattr(self, f"_{worker.step}")(now, worker, name):
                yield f"worker {name} {what}", then.with_worker(at, changed)

    def _operator(self, now: State) -> Steps:
        follows, following = self._follows, now.newest.number + 1
        empty = Commit(following, "", (), is_after_forgetting=True)
        if self._event == "operator commits" and now.event == "ahead":
            yield "an operator commits", now._replace(newest=now.newest._replace(number=following), event="over")
        elif self._event != "operator forgets":
            return
        elif now.event == "ahead":
            hold = empty._replace(kind="hold") if follows["hold first"] else now.newest
            yield "the operator holds the session", now._replace(newest=hold, event="take")
        elif now.event == "take":  # It repeats a conditional write until one succeeds, so only that one counts.
            taken = now.with_chunk("") if follows["operator takes number"] else now
            yield "the operator takes a number", taken._replace(event="delete")
        elif now.event == "delete":
            yield "the operator deletes the chunks", now.without_chunks(len(now.chunks))._replace(event="release")
        elif now.event == "release":
            yield "the operator ends the hold", now._replace(newest=empty, event="over")

    # Each of a worker's steps yields its description, the shared state after it, and the worker after it.

    def _load(self, now: State, worker: Worker, name: str):
        if now.newest.kind != "hold":
            yield "loads the commit", now, Worker("take" if now.newest.kind == "forgets" else "read", now.newest)

    def _read(self, now: State, worker: Worker, name: str):
        spelled = now.spelled_by(worker.commit)
        if spelled is None and self._follows["reload outdated"]:
            yield "misses a chunk", now, Worker()
        elif spelled != worker.commit.state:
            raise Violation(f"misread: worker {name} loaded {spelled!r} instead of {worker.commit.state!r}")
        else:
            yield "loads the state", now, worker._replace(step="run")

    def _run(self, now: State, worker: Worker, name: str):
        commit = worker.commit
        if self._event == "handler forgets" and now.event == "ahead":
            forgets = Commit(commit.number + 1, "", (), kind="forgets", is_after_forgetting=True)
            yield "runs a call that forgets", now._replace(event="delete"), Worker("commit", commit, forgets)
        if now.calls == self._calls:
            return
        letter = name.lower() if commit.is_after_forgetting else name
        state = commit.state + letter
        base = commit._replace(number=commit.number + 1, state=state, tail="", kind="normal")
        forms = {
            "extends the tail": (base._replace(tail=commit.tail + letter), ()),
            "needs no log": (base._replace(seqs=(), tail=state), ()),
            "adds a chunk": (base, (commit.tail + letter,)),
            "begins a snapshot": (base._replace(seqs=()), tuple(state)),
        }
        for form, (proposed, unwritten) in forms.items():
            step = "commit" if not unwritten else "write" if commit.seqs else "look"
            head = max(commit.seqs, default=0) if unwritten else 0
            if unwritten and not self._follows["chunks first"]:
                step, proposed = "commit", proposed._replace(seqs=(*proposed.seqs, head + 1))
            yield f"runs a call that {form}", now._replace(calls=now.calls + 1), Worker(step, commit, proposed, unwritten, head)

    def _write(self, now: State, worker: Worker, name: str):
        seq, (body, *rest) = worker.head + 1, worker.unwritten
        proposed = worker.proposed._replace(seqs=(*worker.proposed.seqs, seq))
        listed = Worker("write" if rest else "commit", worker.commit, proposed, tuple(rest), seq if rest else 0)
        unsure = worker._replace(step="look", head=0)
        if seq != len(now.chunks) + 1:
            yield f"finds number {seq} taken", now, unsure if self._follows["list own chunks"] else listed
            return
        yield f"writes chunk {seq}", now.with_chunk(body), listed
        if not now.lost_responses:
            yield f"writes chunk {seq} and gets no response", now.with_chunk(body)._replace(lost_responses=1), unsure

    def _look(self, now: State, worker: Worker, name: str):
        if self._follows["seq before commit"]:
            yield "reads the last seq", now, worker._replace(step="confirm", head=len(now.chunks))
        elif now.newest.number == worker.commit.number:
            yield "checks the commit", now, worker._replace(step="confirm")

    def _confirm(self, now: State, worker: Worker, name: str):
        if not self._follows["seq before commit"]:
            yield "reads the last seq", now, worker._replace(step="write", head=len(now.chunks))
        elif now.newest.number == worker.commit.number or not self._follows["check commit"]:
            yield "checks the commit", now, worker._replace(step="write")
        else:
            yield "finds a newer commit", now, Worker()

    def _commit(self, now: State, worker: Worker, name: str):
        """A commit whose response is lost is a commit that is followed by a crash, perhaps before its trim."""
        former, proposed = worker.commit, worker.proposed
        trims = now.trims
        if proposed.seqs[:1] != former.seqs[:1]:
            last = former.seqs[-1] if former.seqs and self._follows["trim own past"] else len(now.chunks) + 1
            trims |= {proposed.seqs[0] - 1 if proposed.seqs else last} - {0}
        if now.newest.number != former.number and self._follows["conditional"]:
            yield "has a conflict", now if self._follows["trim after commit"] else now._replace(trims=trims), Worker()
            return
        then = now._replace(newest=proposed)
        yield "commits", then._replace(trims=trims), Worker("take" if proposed.kind == "forgets" else "run", proposed)
        yield "commits and gets no response", then, Worker()

    def _take(self, now: State, worker: Worker, name: str):
        """Like the operator, the worker repeats a conditional write until one succeeds."""
        if not self._follows["handler takes number"]:
            yield "reads the last seq", now, worker._replace(step="verify", head=len(now.chunks))
        elif now.numbers_taken < len(WORKERS):  # This bounds the model.
            then = now.with_chunk("")._replace(numbers_taken=now.numbers_taken + 1)
            yield "takes a number", then, worker._replace(step="verify", head=len(now.chunks) + 1)

    def _verify(self, now: State, worker: Worker, name: str):
        is_newest = now.newest.number == worker.commit.number
        if is_newest and (now.newest.kind == "forgets" or not self._follows["commit remains"]):
            yield "finds the forgetting commit", now, worker._replace(step="delete")
        else:
            yield "finds the past deleted", now, Worker()

    def _delete(self, now: State, worker: Worker, name: str):
        if len(now.chunks) == worker.head or not self._follows["delete if unchanged"]:
            yield "deletes the chunks", now.without_chunks(len(now.chunks)), Worker("finish", worker.commit)
        else:
            yield "finds more chunks", now, Worker("take", worker.commit)

    def _finish(self, now: State, worker: Worker, name: str):
        """The worker's next commit is left out, as if it crashed: that changes the chunks less than a call's commit does."""
        newest = now.newest._replace(kind="deleted") if now.newest == worker.commit else now.newest
        yield "deletes the commit", now._replace(newest=newest, event="over"), Worker()


def _check(now: State) -> None:
    if (spelled := now.spelled_by(now.newest)) != now.newest.state:
        raise Violation(f"lost: the newest commit gives {spelled!r} instead of {now.newest.state!r}")
    if now.event == "over" and now.newest.is_after_forgetting:
        stored = "".join(filter(None, now.chunks)) + now.newest.tail
        if stored != stored.lower():
            raise Violation(f"remains: the session is forgotten, but the stores hold {stored!r}")


def explore(event: str, calls: int, left_out: str = "") -> Collection[State]:
    """Visit and return all reachable states with one of the `EVENTS`, and up to `calls` runs of calls. Raises `Violation`."""
    return reachable(State(), Model(event, calls, left_out).steps, _check)
