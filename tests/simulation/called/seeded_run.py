"""A seeded run of calls to durable actors, under the faults of ``handled``. Callers also lose their connections."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import count
from typing import Any

from handled.seeded_run import HandlerRun
from handled.world import runs_in

from called.callers import GROUP, CallsPartition, Request
from called.checker import ActorLog, Stored, anomalies_between
from called.ledger import BEATS, Ledger, app
from trilogue.actors.protocol.limits import tuned
from trilogue.client.calls.interface import interface_of
from trilogue.commits import commit as commits
from trilogue.commits.calls.call_messages import CALL, SCHEDULE, SEND, pack_call
from trilogue.commits.calls.schedules import new_schedule
from trilogue.commits.commit_codec import commit_of
from trilogue.durable.handlers.group import Group
from trilogue.durable.management import operator_commands

CALLERS = ("caller-1", "caller-2")
FAULTS = {
    "message": 20, "burst": 6, "repeat": 5, "fetch": 6, "fetch_early": 3, "disconnect": 4, "kill": 5, "rival": 3,
    "stand_still": 2, "go_on": 2, "take_over": 3, "wait": 6, "wrong_clock": 1, "pause": 2, "unpark": 2, "die_at_work": 3,
    "deploy": 2,
}  # fmt: skip
DOINGS = ("add", "fail", "spoil", "flaky", "slow", "ask", "plan", "send", "once", "every")


class CallsRun(HandlerRun):
    """One seeded run. Call `play` only once."""

    PARTITION = CallsPartition
    sessions = ("Ledger/a", "Ledger/a", "Ledger/a", "Ledger/b")

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        dice, self.attempts = self.dice, count(1)
        self.world.is_reliable, self._patterns = False, []
        self._doings = ["add", "add", *dice.sample(DOINGS, dice.randint(1, 4)), *["deadly"] * (dice.random() < 0.05)]
        self._requests: list[Request] = []
        self._tags: list[str] = []
        self._skips: dict[tuple[str, int, bytes], int] = {}  # an operator's commit (session, n, body) -> the seq it skips

    def play(self) -> list[str]:
        Ledger.run = self
        self.world.limits = tuned(self.world.limits, commit_results_max=self.dice.choice((1, 2, 3, 5)))
        return super().play()

    def trace(self) -> Iterator[str]:
        yield from super().trace()
        yield from map(str, self._requests)

    def _faults(self) -> dict[str, int]:
        return FAULTS

    def _begin(self) -> None:
        self._start(GROUP)

    def _group(self) -> Group:
        return app.group

    def die(self) -> None:
        """Kill the worker that runs the current step."""
        self._deaths += 1
        self.kill(self.world.stepping)

    # ------------------------------------------------------------------ events

    def message(self) -> None:
        """Make a new call, with or without a key."""
        self._tags.append(tag := f"t{len(self._tags)}")
        kind, body = self._new_call(tag)
        keys = [[tag]] if self.dice.random() < 0.5 else []
        self._submit(self.dice.choice(self.sessions), [[body], *keys], wants_result=kind == CALL)

    def burst(self) -> None:
        for _ in range(self.dice.randint(3, 6)):
            self.message()
            self._steps(self.dice.choice((0, 2, 10)))

    def repeat(self) -> None:
        """Repeat an earlier call with its key, as another sender."""
        if keyed := [one for one in self._requests if one.run is not None and len(one.run) == 6]:
            first = self.dice.choice(keyed)
            self._submit(first.session, first.run[4:], wants_result=first.wants_result)

    def fetch(self) -> None:
        """Fetch the result of a stored message, which may also be a one-way call."""
        session = self.dice.choice(self.sessions)
        if head := self.world.home_of(session).head(session):
            self._request(Request(session, seq=self.dice.choice((head, self.dice.randint(1, head)))))

    def fetch_early(self) -> None:
        """Fetch the result of a call that does not exist yet, while more calls arrive."""
        session = self.dice.choice(self.sessions)
        self._request(
            Request(session, seq=self.world.home_of(session).head(session) + self.dice.randint(1, 5), may_not_exist=True)
        )
        self.burst()

    def disconnect(self) -> None:
        if links := [link for one in self.world.partitions for link in one.links.values()]:
            self.dice.choice(links).close()

    def _new_call(self, tag: str) -> tuple[int, bytes]:
        dice, kind, detail, more = self.dice, CALL, None, {}
        match method := dice.choice(self._doings):
            case "ask":
                more = {"to": dice.choice("ab"), "method": dice.choice(("add", "fail", "flaky", "slow"))}
            case "plan":
                more = {"after": dice.choice((0.0, 2.0, 900.0))}
            case "send":
                kind, method = SEND, dice.choice(("add", "fail", "slow"))
            case "once":
                kind, method, detail = SCHEDULE, "add", new_schedule(dice.choice((0, 2, 900)), None, None, None, "UTC", None)
            case "every":
                kind, method, detail = SCHEDULE, "beat", new_schedule(None, None, dice.choice((1, 400)), None, "UTC", tag)
        self.world.covered[f"call: {method}, kind {kind}"] += 1
        return kind, pack_call(kind, method, interface_of(Ledger).method(method).encode([tag], more), False, detail)

    def _submit(self, session: str, bodies_and_keys: list[Any], *, wants_result: bool) -> None:
        self._count += 1
        run = [session, f"user/{self._count:032x}", 1, [0], *bodies_and_keys]
        self._request(Request(session, run, wants_result=wants_result))

    def _request(self, request: Request) -> None:
        self._requests.append(request)
        self.world.spawn(self.world.home_of(request.session).serve(self.dice.choice(CALLERS), request))

    async def _operate(self, session: str, *, pauses: bool) -> None:
        """Pause a session, or continue it by skipping or retrying its next message. Scheduled calls are never skipped."""
        names, home = self._names_of(session), self.world.home_of(session)
        name = names.commits(session)
        [(number, body)] = await home.newest([name])
        if body is None or (commit := commit_of(body)).needs_operator == pauses:
            return
        skips = not pauses and not commit.parked.timer and home.head(session) > commit.cursor and self.dice.random() < 0.7
        changed = (
            operator_commands._changed(commit, "skip" if skips else "retry", home.head(session))
            if not pauses
            else commit.paused(0)
        )
        if skips:
            self._skips[name, number + 1, commits.pack(changed)] = commit.cursor + 1
        await self.world.write(name, commits.WRITER, number + 1, [commits.pack(changed)])
        await self._insist(names.alarms(commits.AT_ONCE), commits.pack((commits.AT_ONCE, session)))
        if pauses:
            await self._insist(names.parked, session.encode())

    # ------------------------------------------------------------------ checking

    def _judge(self) -> list[str]:
        stored: defaultdict[str, list[Stored]] = defaultdict(list)
        for one in self.world.partitions:
            for index, frame in enumerate(one.records, 1):
                for at, run in enumerate(runs_in([frame])):
                    stored[run.session] += [Stored((index, at), body) for body in run.bodies]
        logs = {session: self._log_of(session, stored) for session in self.sessions}
        found = [anomaly for log in logs.values() for anomaly in log.anomalies()]
        found += anomalies_between([*logs.values()], self._tags, BEATS)
        return found + [anomaly for one in self._requests for anomaly in logs[one.session].anomalies_of_request(one)]

    def _log_of(self, session: str, stored: defaultdict[str, list[Stored]]) -> ActorLog:
        names = self._names_of(session)
        name = names.commits(session)
        keys = [(name, number, one.body) for number, one in enumerate(stored[name], 1)]
        skipped = {self._skips[key] for key in keys if key in self._skips}
        self.world.covered["calls skipped"] += len(skipped)
        self.world.covered["calls stored"] += len(stored[session])
        return ActorLog(session, stored[session], stored[name], stored[names.results(session)], skipped)


def play(seed: int) -> tuple[list[str], Counter[str]]:
    """Run one seed, and return its anomalies and event counts."""
    run = CallsRun(seed)
    return run.play(), run.world.covered
