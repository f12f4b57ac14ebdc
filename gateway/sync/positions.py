"""Follows one member's read positions, for all its streams in a gateway."""

import contextlib
import json
import math
from collections.abc import Collection, Iterator
from functools import partial
from typing import Protocol

from trilogue import wire
from trilogue.actors.net.request_strategies import retry_until
from trilogue.actors.protocol.errors import TrilogueError
from trilogue.actors.protocol.ids import POSITIONS
from trilogue.actors.protocol.messages import Message
from trilogue.actors.runtime.tasks import Tasks
from trilogue.client.direct.read_positions import MemberPositions, Positions


class PositionListener(Protocol):
    """A stream, as its member's positions see it."""

    def moved(self, sessions: Collection[str] | None) -> None:
        """Handle newly loaded positions, which may differ in these sessions, or in any if None."""

    def fail(self, error: TrilogueError) -> None:
        """End the stream."""


class FollowedPositions:
    """The `Watcher` of a member's positions. A delivery only says what has changed; `Positions` interprets the session."""

    def __init__(self, member: str, positions: Positions, tasks: Tasks, moments: Iterator[int]) -> None:
        self.name = POSITIONS + member
        self.heard: int | None = None
        self.known = MemberPositions(1)
        self.loaded_at = 0  # The moment at which `known` was requested.
        self.streams: set[PositionListener] = set()
        self.places = 0  # The number of rooms in all these streams.
        self.member = member
        self._positions = positions
        self._tasks = tasks
        self._moments = moments
        self._changed: set[str] | None = set()  # None stands for all sessions.
        self._is_subscribed = False
        self._is_stale = False
        self._is_loading = False

    def refresh(self) -> None:
        """Load the positions in the background, as soon as their changes are followed."""
        self._is_stale = True
        if self._is_subscribed and not self._is_loading:
            self._is_loading = True
            self._tasks.spawn(self._load(), "a member's read positions")

    def subscribed(self) -> None:
        self._is_subscribed = True
        self.changed()

    def changed(self) -> None:
        self._changed = None
        self.refresh()

    def delivered(self, messages: list[Message]) -> None:
        for message in messages:
            with contextlib.suppress(ValueError, RecursionError):
                if self._changed is not None and isinstance(update := json.loads(message.body), dict):
                    self._changed.update(update)
        if self._changed is not None and len(self._changed) > self.known.count + 1:
            self._changed = None
        self.refresh()

    def signalled(self, signal: wire.Signalled) -> None:
        pass

    async def _load(self) -> None:
        try:
            while self._is_stale and self.streams:
                self._is_stale = False
                changed, self._changed = self._changed, set()
                moment = next(self._moments)
                self.known = await retry_until(math.inf, partial(self._positions.load, self.member))
                self.loaded_at = moment
                for stream in self.streams:
                    stream.moved(changed)
        except TrilogueError as error:
            for stream in self.streams:
                stream.fail(error)
        finally:
            self._is_loading = False
