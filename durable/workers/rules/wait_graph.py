"""Decides whether an actor's unfinished event waits for work that is running, or is stuck. Pure."""

from collections.abc import Collection, Mapping


class WaitGraph:
    def __init__(self) -> None:
        self._awaited: dict[str, Collection[str]] = {}
        self._working: set[str] = set()

    def add(self, session: str, awaited: Collection[str], *, is_working: bool) -> None:
        self._awaited[session] = awaited
        if is_working:
            self._working.add(session)

    def unexplored(self, sessions: Collection[str]) -> set[str]:
        """Return the unknown actors that these await, directly or not. Actors that lead to work need no further look."""
        idle = {*sessions} - self._leading_to_work()
        return (idle | _reached(idle, self._awaited)) - self._awaited.keys()

    def working_among(self, sessions: Collection[str]) -> set[str]:
        """Return those that lead to work. No work ends a deadlock, so an actor that awaits itself does not count."""
        callers = self._callers()
        return {one for one in self._leading_to_work().intersection(sessions) if one not in _reached([one], callers)}

    def cyclic_among(self, sessions: Collection[str]) -> set[str]:
        callers = self._callers()
        return {one for one in sessions if one in _reached([one], callers)}

    def _leading_to_work(self) -> set[str]:
        return self._working | _reached(self._working, self._callers())

    def _callers(self) -> dict[str, list[str]]:
        callers: dict[str, list[str]] = {}
        for caller, awaited in self._awaited.items():
            for session in awaited:
                callers.setdefault(session, []).append(caller)
        return callers


def _reached(sessions: Collection[str], edges: Mapping[str, Collection[str]]) -> set[str]:
    """Return the actors to which the edges lead from any of these, directly or not."""
    found, pending = set[str](), [*sessions]
    while pending:
        new = {*edges.get(pending.pop(), ())} - found
        found |= new
        pending += new
    return found
