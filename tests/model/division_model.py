"""An executable model of the division of one partition into two. It shares no code with the product.

`explore` visits every reachable state of two Supervisors, an operator who may abandon the division, the parent's and the
children's writers, and a sender with two messages for the session of child 0. The other child has no session, but must finish
too. Every process may act on any layouts that the register has ever had. The parent's writer may be replaced, which keeps or
loses its uncommitted frame. The sender repeats its unacked message, to any log, at any time. Replication itself is in
``log_model``.
"""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from state_space import Violation, reachable

MESSAGES = 2
SEAL = "seal"
RULES = {
    "conditional": "A step is stored only if it directly follows the step that its Supervisor has seen.",
    "seal after switch": "A parent seals its log only once the register has switched.",
    "stop before seal": "A parent takes no message after its seal.",
    "successor obeys seal": "A parent's next writer reads the log's end, and does not rely on the layouts that it knows.",
    "copy committed": "A child copies only committed frames.",
    "open after seal": "A child opens only when it has copied the seal.",
    "inherit numbers": "A child recognizes a repeated message by the numbers in its inherited frames.",
    "drop after all": "The parent is dropped only when all children have its whole log.",
}


class State(NamedTuple):
    steps: tuple[str, ...] = ("copying",)  # All that the register has had, in order.
    parent: tuple[int | str, ...] = ()  # A frame is a message's number, or the seal.
    committed: int = 0
    is_open: bool = True  # Whether the parent's writer takes messages.
    copied: tuple[tuple[int | str, ...], ...] = ((), ())  # By child.
    own: tuple[int, ...] = ()  # The messages that child 0 has taken itself.
    acked: int = 0
    takeovers: int = 0

    @property
    def has_parent(self) -> bool:
        return "done" not in self.steps

    @property
    def has_children(self) -> bool:
        return "abandoned" not in self.steps


class Model:
    """Generates the possible steps of all processes. They obey every rule except `left_out`."""

    def __init__(self, left_out: str) -> None:
        self._follows = {rule: rule != left_out for rule in RULES}

    def steps(self, now: State) -> Iterator[tuple[str, State]]:
        yield from self._supervisors(now)
        if now.has_parent:
            yield from self._parent(now)
        if now.has_children:
            yield from self._children(now)

    def _supervisors(self, now: State) -> Iterator[tuple[str, State]]:
        is_whole = [SEAL in frames for frames in now.copied]
        may_drop = all(is_whole) if self._follows["drop after all"] else any(is_whole)
        for seen in now.steps[-1:] if self._follows["conditional"] else now.steps:
            following = {"copying": ("switching", "abandoned"), "switching": ("done",) if may_drop else ()}
            for step in following.get(seen, ()):
                if step not in now.steps:
                    yield f"a Supervisor stores {step}", now._replace(steps=(*now.steps, step))

    def _parent(self, now: State) -> Iterator[tuple[str, State]]:
        follows, is_idle = self._follows, now.committed == len(now.parent)
        if now.is_open and now.acked < MESSAGES:
            if (number := now.acked + 1) in now.parent[: now.committed]:
                yield f"the parent acks {number}", now._replace(acked=number)
            elif is_idle:
                yield f"the parent proposes {number}", now._replace(parent=(*now.parent, number))
        if not is_idle:
            yield "the parent commits", now._replace(committed=len(now.parent))
        elif SEAL not in now.parent and ("switching" in now.steps or not follows["seal after switch"]):
            yield "the parent seals", now._replace(parent=(*now.parent, SEAL), is_open=not follows["stop before seal"])
        for log in {now.parent, now.parent[: now.committed]} if now.takeovers < 2 else ():
            is_open = SEAL not in log or not follows["successor obeys seal"]
            then = now._replace(parent=log, committed=len(log), is_open=is_open, takeovers=now.takeovers + 1)
            yield f"a writer with old layouts takes over {log}", then

    def _children(self, now: State) -> Iterator[tuple[str, State]]:
        follows = self._follows
        readable = now.parent[: now.committed] if follows["copy committed"] else now.parent
        for child, frames in enumerate(now.copied):
            if now.has_parent and SEAL not in frames and len(frames) < len(readable) and not (child == 0 and now.own):
                copied = (*now.copied[:child], (*frames, readable[len(frames)]), *now.copied[child + 1 :])
                yield f"child {child} copies a frame", now._replace(copied=copied)
        is_open = SEAL in now.copied[0] if follows["open after seal"] else "switching" in now.steps
        if is_open and now.acked < MESSAGES:
            known = (*now.copied[0], *now.own) if follows["inherit numbers"] else now.own
            if (number := now.acked + 1) in known:
                yield f"child 0 acks {number}", now._replace(acked=number)
            else:
                yield f"child 0 stores {number}", now._replace(own=(*now.own, number))


def _check(now: State) -> None:
    """Check the session as it will be once everything has come to rest."""
    is_switched = now.steps[-1] in ("switching", "done")
    if not is_switched and SEAL in now.parent:
        raise Violation("stuck: the parent is sealed, but its children do not take over")
    if is_switched and not now.has_children:
        raise Violation("lost: the children serve, but were dropped")
    if not now.has_parent and any(SEAL not in frames for frames in now.copied):
        raise Violation("stuck: a child is incomplete, and its parent is gone")
    inherited = now.copied[0]
    if SEAL not in inherited and not now.own:
        inherited += now.parent[len(inherited) :]
    log = (*inherited, *now.own) if is_switched else now.parent
    numbers = [frame for frame in log if frame != SEAL]
    if numbers != [*range(1, len(numbers) + 1)] or len(numbers) < now.acked:
        raise Violation(f"wrong: the session has {numbers}, and {now.acked} messages were acked")


def explore(left_out: str = "") -> Collection[State]:
    """Visit and return all reachable states. Raises `Violation`."""
    return reachable(State(), Model(left_out).steps, _check)
