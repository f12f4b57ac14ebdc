"""An exhaustive model of one store that joins a log, leaves it and is released, under writers that replace each other.

A replaced writer keeps running. Requests are delayed, reordered and repeated without limit. A store that the register names
must never lack its frames.
"""

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import pytest
from state_space import Violation, reachable

WRITERS_MAX, REQUESTS_MAX = 2, 3
RULES = {
    "fenced": "a store refuses the release of a lower epoch",
    "numbered": "a store refuses a release that is older than its last join",
    "joining": "a writer releases no store that is joining",
    "leaving": "a writer releases a store only after the register has confirmed its removal",
}


class Writer(NamedTuple):
    """`phase` is what the writer believes of the store: out, joining, named or leaving. `joined` is its last JOIN's number."""

    phase: str
    requests: int = 0
    joined: int = 0


class State(NamedTuple):
    """A writer's epoch is its place in `writers`. A request is (epoch, number, whether it is a JOIN)."""

    writers: tuple[Writer, ...] = (Writer("named"),)
    is_named: bool = True
    has_frames: bool = True
    obeyed: tuple[int, int] = (0, 0)
    sent: frozenset[tuple[int, int, bool]] = frozenset()
    confirmed: frozenset[tuple[int, int]] = frozenset()


def writer_steps(without: str, now: State, epoch: int) -> Iterator[tuple[str, State]]:
    writer = now.writers[epoch]
    number = writer.requests + 1

    def becomes(**fields: object) -> State:
        return now._replace(writers=(*now.writers[:epoch], writer._replace(**fields), *now.writers[epoch + 1 :]))

    if number <= REQUESTS_MAX and writer.phase == "out":
        yield (
            "joins",
            becomes(phase="joining", requests=number, joined=number)._replace(sent=now.sent | {(epoch, number, True)}),
        )
    if number <= REQUESTS_MAX and writer.phase in ("out", without):
        yield "releases", becomes(requests=number)._replace(sent=now.sent | {(epoch, number, False)})
    if writer.phase == "joining":
        yield "abandons", becomes(phase="out")
    if writer.phase == "named":
        yield "begins to remove", becomes(phase="leaving")
    if epoch == len(now.writers) - 1:  # The compare-and-set of any other writer fails.
        if writer.phase == "joining" and (epoch, writer.joined) in now.confirmed:
            yield "declares", becomes(phase="named")._replace(is_named=True)
        if writer.phase == "leaving":
            yield "removes", becomes(phase="out")._replace(is_named=False)


def steps(without: str, now: State) -> Iterator[tuple[str, State]]:
    if len(now.writers) < WRITERS_MAX:
        yield "takeover", now._replace(writers=(*now.writers, Writer("named" if now.is_named else "out")))
    for epoch in range(len(now.writers)):
        yield from ((f"writer {epoch} {step}", then) for step, then in writer_steps(without, now, epoch))
    obeyed_epoch, _ = now.obeyed
    for epoch, number, is_join in now.sent:
        if (epoch, number) > now.obeyed or (not is_join and without == ("fenced" if epoch < obeyed_epoch else "numbered")):
            confirmed = now.confirmed | {(epoch, number)} if is_join else now.confirmed
            then = now._replace(has_frames=is_join, obeyed=max(now.obeyed, (epoch, number)), confirmed=confirmed)
            yield f"request {number} of writer {epoch} arrives", then


def check(now: State) -> None:
    if now.is_named and not now.has_frames:
        raise Violation("a replica has deleted its frames")


@pytest.mark.guarantee("G2")
def test_no_replica_is_ever_released() -> None:
    assert any(not state.has_frames for state in reachable(State(), partial(steps, ""), check))


@pytest.mark.parametrize("rule", RULES)
def test_a_replica_is_released_if_a_rule_is_left_out(rule: str) -> None:
    with pytest.raises(Violation):
        reachable(State(), partial(steps, rule), check)
