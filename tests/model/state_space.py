"""The exhaustive search that the small models share."""

from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterable


class Violation(Exception):
    """A guarantee does not hold. `reachable` adds the shortest sequence of steps that shows it as a note."""


def reachable[S: Hashable](
    start: S, steps: Callable[[S], Iterable[tuple[str, S]]], check: Callable[[S], None]
) -> Collection[S]:
    """Check and return all states that named steps lead to, breadth first. Both functions may raise `Violation`."""
    queue = deque([start])
    reached: dict[S, tuple[str, S] | None] = {start: None}
    while queue:
        now = queue.popleft()
        try:
            check(now)
            for step, then in steps(now):
                if then not in reached:
                    reached[then] = step, now
                    queue.append(then)
        except Violation as violation:
            path = []
            while (link := reached[now]) is not None:
                step, now = link
                path.append(step)
            violation.add_note("after: " + "; ".join(reversed(path)))
            raise
    return reached.keys()
