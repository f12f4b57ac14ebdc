"""Replays an actor, and refuses a new state that could contradict what its callers were told. Rules:

1. Each result and reply that is still stored must be equal in the replay. A call that failed has no effect again.
2. If an answer is no longer stored, nothing shows which values it depended on. The new state may then only add fields.
3. The answers of read-only calls are never stored, and a fix may change what an actor would send. Neither is compared. But a
   value that differs between two replays, such as a random id, cannot be the original one. It is refused if the results or the
   sends differ too, or if it replaces a stored value that a read-only method may have returned.
4. If the replay gives the values that the state already has, there is nothing to refuse.
"""

from collections.abc import Callable
from typing import Any, Final

from trilogue.actors.protocol.errors import UsageError
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.commits.calls.call_messages import CALL, OWN, pack_call
from trilogue.commits.calls.outcomes import ERROR
from trilogue.commits.commit import HandlerCommit
from trilogue.durable.handlers.resources import Resources
from trilogue.durable.handlers.running_call import MethodRunner
from trilogue.durable.management.equality import different_fields
from trilogue.durable.management.replay import Refusal, Replay
from trilogue.durable.management.replayed_answers import ReplayedAnswers
from trilogue.durable.states import StateCodec, are_same
from trilogue.durable.workers.rules.effects import HandledSession
from trilogue.values.collections.references import State, data_of

_STABLE_VALUES: Final = "take times and random values from ctx.now, ctx.random and ctx.uuid()"


class ActorReplay:
    """A `Replay` for an actor. `new_answers` returns the observer for one replay."""

    def __init__(
        self,
        access: PartitionAccess,
        handled: HandledSession,
        after: int,
        resources: Resources,
        new_answers: Callable[[], ReplayedAnswers],
    ) -> None:
        self._resources = resources
        self.after = after
        self._handled = handled
        assert handled.handler.runner is not None
        self._runner: MethodRunner = handled.handler.runner
        self._readers = [method for method in self._runner.interface.methods.values() if method.is_read_only]
        self._answers = new_answers()
        self._replay = Replay(access, handled, after, resources, self._answers)
        self._second_answers = new_answers()
        self._second_replay = Replay(access, handled, after, resources, self._second_answers)

    async def advance(self, commit: HandlerCommit, number: int, stored: State) -> State:
        """Replay up to commit `number`, whose state is `stored`. Return the state to keep, or raise `Refusal`."""
        try:
            state = await self._replay.advance(commit, number)
        except Refusal:
            if (changed := self._changed_answer()) is not None:  # This is the probable cause of the later failure.
                raise Refusal(changed) from None
            raise
        if self._are_same(stored, state):
            return stored
        await self._answers.compare_replies(commit, number)
        reason = self._changed_answer() or self._lost_answer(stored, state)
        reason = reason or await self._unstable_value(commit, number, stored, state)
        if reason is None:
            return state
        if self._changed_fields(stored, state, ignores_added=False) == []:
            return stored
        raise Refusal(reason)

    def _changed_answer(self) -> str | None:
        """Apply rule 1."""
        if self._answers.changed is None:
            return None
        return f"{self._answers.changed}: keep the answers of past calls, and {_STABLE_VALUES}"

    def _lost_answer(self, stored: State, state: State) -> str | None:
        """Apply rule 2."""
        if self._answers.lost is None or (fields := self._changed_fields(stored, state, ignores_added=True)) == []:
            return None
        change = "the stored state cannot be loaded" if fields is None else f"this one would change {fields[0]!r}"
        return f"the answer to its {self._answers.lost} is no longer stored, so a rebuild may only add fields, but {change}"

    async def _unstable_value(self, commit: HandlerCommit, number: int, stored: State, state: State) -> str | None:
        """Apply rule 3."""
        if not (self._readers or self._answers.has_sent or self._answers.lost):
            return None
        second = await self._second_replay.advance(commit, number)
        fields = [] if self._are_same(second, state) else different_fields(self._load(state), self._load(second))
        if fields and self._answers.outputs == self._second_answers.outputs:
            fields = _replaced(fields, stored, state)
            if fields and not await self._may_read_difference(state, second):
                return None
        if not fields:
            return None
        text = f"its field {fields[0]!r} gets another value in each replay, and a caller may have the original"
        return f"{text}: {_STABLE_VALUES}"

    async def _may_read_difference(self, first: State, second: State) -> bool:
        """Return whether a read-only method may tell two states apart. Only plain methods without parameters are tried."""
        for method in self._readers:
            body = pack_call(CALL, method.name, {})
            if method.signature.parameters or self._runner.may_wait(body):
                return True
            session = self._handled.session
            # `OWN` has no name, so a method that depends on its caller fails, and counts as telling the states apart.
            outcomes = {await self._runner.read(session, state, body, self._resources, OWN) for state in (first, second)}
            if len(outcomes) > 1 or outcomes.pop().startswith(ERROR):
                return True
        return False

    def _changed_fields(self, stored: State, state: State, *, ignores_added: bool) -> list[str] | None:
        """Return the fields in which `state` differs from `stored`, or None if the class cannot load `stored`."""
        try:
            old = self._load(stored)
        except UsageError:
            return None
        data = data_of(stored)
        return different_fields(old, self._load(state), data if ignores_added else None)

    def _are_same(self, one: State, other: State) -> bool:
        return are_same(self._handled.handler.state, one, other)

    def _load(self, state: State) -> Any:
        return StateCodec(self._handled.handler.state).load(state)


def _replaced(fields: list[str], stored: State, state: State) -> list[str]:
    """Return those of the new state's `fields` that may replace a stored value, because they are stored or were renamed."""
    old = data_of(stored)
    new = data_of(state)
    if type(old) is dict and type(new) is dict and old.keys() <= new.keys() and {*fields} <= new.keys():
        return [name for name in fields if name in old]
    return fields
