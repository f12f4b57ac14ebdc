"""A nondeterministic handler that records all its actions in its state, and a checker for the result.

The handler makes random choices, so two attempts at one event differ and the state shows which attempt was committed. The
checker sees only the states, the stored messages and the step results that the handler observed.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from random import Random
from typing import Any

DOINGS = (b"plain", b"send", b"self", b"timer", b"cancel", b"steps", b"flaky")
"""The actions that a message body can request. The body b"poison" always fails."""
HOPELESS = (b"poison", b"deadly", b"hang")
"""Message bodies that the handler never processes successfully."""
TARGETS = ("out-1", "out-2", "out-3")


class RecordingHandler:
    """The handler's state. Each entry is [seq or timer name, mark, sends, {timer: mark or None}]."""

    def __init__(self, dice: Random, longest_s: float) -> None:
        self._dice, self._longest_s = dice, longest_s
        self.steps: list[tuple[str, str]] = []
        self.runs: Counter[str] = Counter()

    def saw(self, step: str, result: str) -> None:
        self.steps.append((step, result))

    def _mark(self) -> str:
        return f"{self._dice.getrandbits(40):x}"

    async def _work(self, step: str) -> str:
        self.runs[step] += 1
        return self._mark()

    async def handle(self, event: Any, ctx: Any) -> None:
        dice, sends, timers = self._dice, [], {}
        mark = event.body.decode() if event.timer else self._mark()
        doing = (b"plain", b"send", b"steps")[int(mark, 16) % 3] if event.timer else event.body
        ctx.state.setdefault("entries", []).append([event.timer or event.seq, mark, sends, timers])
        if doing in (b"send", b"steps", b"poison", b"flaky"):
            sends += [[dice.choice(TARGETS), self._mark()] for _ in range(dice.randint(1, 2))]
        elif doing == b"self":
            sends.append([event.session, self._mark()])
        elif doing == b"timer":
            timers[name := dice.choice("xy")] = mark
            ctx.later(self._longest_s * dice.choice((0, 0.001, dice.random())), name=name, body=mark.encode())
        elif doing == b"cancel":
            timers["x"] = None
            ctx.cancel("x")
        for target, text in sends:
            ctx.send(target, text.encode())
        for name in "ab" if doing == b"steps" else ():
            self.saw(f"{ctx.key} {name}", await ctx.once(name, self._work, f"{ctx.key} {name}"))
        if doing == b"poison" or (doing == b"flaky" and dice.random() < 0.3):
            raise ValueError(doing.decode())


def anomalies_of(
    group: str,
    diaries: Mapping[str, Sequence[Any]],
    messages: Mapping[str, Sequence[Any]],
    steps: Iterable[Sequence[str]],
    begins: Mapping[str, int] | None = None,
    given_up: Collection[tuple[str, int | str]] = (),
) -> list[str]:
    """Return the anomalies found after all messages should have been handled.

    `begins` is the number of messages in each session that predate the group. `given_up` holds the session of each dead
    letter, with its message's seq or its timer's body.
    """
    found: list[str] = []
    sent, arrived = defaultdict(list), defaultdict(list)
    for session, entries in diaries.items():
        seqs = [entry[0] for entry in entries if isinstance(entry[0], int)]
        stored = messages.get(session, ())[(begins or {}).get(session, 0) :]
        wanted = [one.seq for one in stored if one.body not in HOPELESS and (session, one.seq) not in given_up]
        if seqs != wanted:
            found.append(f"state: {session} has the messages {wanted}, and has handled {seqs}")
        waiting: dict[str, str | None] = {}
        for what, mark, sends, timers in entries:
            if isinstance(what, str) and waiting.pop(what, None) != mark:
                found.append(f"timer: {what} of {session} fired, but was not set")
            waiting |= timers
            for target, text in sends:
                sent[f"@{group}/{session}", target].append(text)
        due = [name for name, mark in waiting.items() if mark is not None and (session, mark) not in given_up]
        found += [f"timer: {name} of {session} has not fired" for name in due]
    for target in (*diaries, *TARGETS):
        for one in messages.get(target, ()):
            if one.sender.startswith("@"):
                arrived[one.sender, target].append(one.body.decode())
    for way in sorted(sent.keys() | arrived.keys()):
        if sent[way] != arrived[way]:
            found.append(f"sends: {way[0]} has sent {sent[way]} to {way[1]}, but {arrived[way]} arrived")
    results: dict[str, str] = {}
    return found + [f"steps: {step} has changed" for step, result in steps if results.setdefault(step, result) != result]
