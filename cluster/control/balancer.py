"""The I/O side of ``balance_schedule``: collects the reports of the writers and stores, and sends the orders.

Nothing is stored: a new Supervisor learns the moves under way from the writers. No order is given during a division, or while a
partition is not open.
"""

import asyncio
import logging
from typing import Final

from trilogue import wire
from trilogue.actors.net.connection import Connection, Refused
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.layout import generation_of, partition_number
from trilogue.actors.runtime.process import aligned_delay_s
from trilogue.cluster.control.balance import Move
from trilogue.cluster.control.balance_schedule import BalanceSchedule, LogReport, Orders, StoreReport
from trilogue.cluster.control.coordinator import Coordinator
from trilogue.cluster.control.leadership import Leadership
from trilogue.cluster.control.state import SupervisorState
from trilogue.cluster.status_types import BalanceStatus

logger = logging.getLogger(__name__)

REPORT_TIMEOUT_MS: Final = 3_000
_NO_ORDERS: Final = Orders([], [], [], 0, "")
_NO_REPORT: Final = (Unavailable, Refused, TypeError, ValueError, KeyError, AttributeError)


class Balancer:
    """Keeps the replicas evenly spread over the stores. Start `run` as a background task."""

    def __init__(self, state: SupervisorState, leadership: Leadership, coordinator: Coordinator) -> None:
        self._state = state
        self._leadership = leadership
        self._coordinator = coordinator
        self._schedule = BalanceSchedule(state.limits)
        self._orders = _NO_ORDERS

    def status(self, writers_left: int) -> BalanceStatus | None:
        """Return the progress, or None if nothing has to move. `writers_left` is the number of writers that have to."""
        orders = self._orders
        if not orders.moves_left and not writers_left:
            return None
        return {
            "replicas_left": orders.moves_left,
            "writers_left": writers_left,
            "moving": [{"partition": partition_number(log), "source": old, "target": new} for log, old, new in orders.moving],
            "waits_for": orders.waits_for,
        }

    async def run(self) -> None:
        """Poll the actors: often while there is work or the stores change, and otherwise rarely."""
        state = self._state
        polled: dict[str, Connection] = {}
        due_s = 0.0
        while True:
            await asyncio.sleep(aligned_delay_s(state.limits.balance_busy_poll_ms / 1000))
            stores = state.connections(state.stores)
            if not self._may_balance():
                self._orders, due_s = _NO_ORDERS, 0.0
            elif stores != polled or state.clock() >= due_s:
                polled = stores
                await self._poll()
                due_s = state.clock() + (state.limits.balance_idle_poll_ms / 1000 if self._orders == _NO_ORDERS else 0.0)

    def _may_balance(self) -> bool:
        state, record = self._state, self._state.desired.record
        is_changing = record.is_adding_copies or state.layouts.beside is not None
        is_informed = self._leadership.leads and state.is_current.is_set() and state.knows_zones
        return is_informed and 1 < record.copies < len(state.stores) and not is_changing

    async def _poll(self) -> None:
        state = self._state
        owners = {log: self._coordinator.assignment.owner_of(log) for log in state.layouts.serving.logs}
        unwanted = state.drained_stores | state.retired_stores
        wanted = [name for name in state.stores if name not in unwanted]
        of_stores = await asyncio.gather(*map(self._store_report, wanted))
        of_logs = await asyncio.gather(*(self._log_report(log, owner) for log, owner in owners.items()))
        stores = {name: one for name, one in zip(wanted, of_stores, strict=True) if one is not None}
        logs = {log: one for log, one in zip(owners, of_logs, strict=True) if one is not None}
        if len(logs) < len(owners):
            self._orders = self._orders._replace(waits_for="every partition to be open")
            return
        # Planning for a large system takes long enough to delay a takeover.
        self._orders = await asyncio.to_thread(self._schedule.update, wanted, stores, logs, state.now_ms())
        for move in self._orders.begin:
            logger.info("partition %d moves from %s to %s", partition_number(move.log), move.source, move.target)
            self._send(owners[move.log], wire.Move(*move))
        for leftover in self._orders.release:
            logger.info("%s deletes its former copy of partition %d", leftover.store, partition_number(leftover.log))
            self._send(owners[leftover.log], wire.Release(*leftover))

    def _send(self, writer: str, order: wire.Move | wire.Release) -> None:
        if (connection := self._state.connection_to(writer)) is not None and self._may_balance():
            connection.send(order)

    async def _store_report(self, name: str) -> StoreReport | None:
        state = self._state
        if (connection := state.connection_to(name)) is None:
            return None
        try:
            status = await connection.request(wire.Status(), timeout_ms=REPORT_TIMEOUT_MS)
            is_full = status["state"].startswith("full")  # Such a store can still release its leftovers.
            if status["state"] != "open" and not is_full:
                return None
            free_bytes = 0 if is_full else status["disk_bytes_free"]
            return StoreReport(
                machine=connection.machine,
                zone=state.store_zones.get(name, connection.machine),
                connected_ms=state.now_ms() - state.watched[name].connected_at_ms,
                logs=frozenset(int(log) for log, held in status["partitions"].items() if held["last_index"]),
                damaged=frozenset(int(log) for log, _ in status["frames_bad"]),
                free_bytes=None if free_bytes is None else int(free_bytes),
                total_bytes=int(status["disk_bytes"] or 0),
                log_bytes={int(log): int(held["bytes"]) for log, held in status["partitions"].items()},
            )
        except _NO_REPORT:
            return None

    async def _log_report(self, log: int, writer: str) -> LogReport | None:
        if (connection := self._state.connection_to(writer)) is None:
            return None
        copies = self._state.desired.record.copies
        try:
            status = await connection.request(wire.Status(), timeout_ms=REPORT_TIMEOUT_MS)
            is_its_writer = (status["partition"], status["generation"]) == (partition_number(log), generation_of(log))
            if not is_its_writer or status["state"] != "open":
                return None
            replicas = tuple(map(str, status["members"]))
            move = Move(log, *map(str, status["move"])) if status["move"] else None
            has_all_copies = status["whole_copies"] >= copies and (move is not None or len(replicas) == copies)
            return LogReport(replicas, has_all_copies, move, frozenset(map(str, status["troubles"])))
        except _NO_REPORT:
            return None
