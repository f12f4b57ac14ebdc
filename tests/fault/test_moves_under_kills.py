"""The writer, the source and the target are killed while a replica moves. Nothing is lost, and the next move completes."""

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random

import pytest

from campaigns.background import ThreadWorkload
from campaigns.runner import Fault, Strike, run_campaign, shuffled
from campaigns.supervised import SupervisedSystem
from local_system.bare import NEW, PATIENCE_S, TOKEN
from local_system.folding import command
from local_system.trimming import until_whole
from local_system.waiting import eventually
from seeds import seed
from trilogue import wire
from trilogue.actors.net.dialling import connect
from trilogue.client import SyncClient

ROLES = ("writer", "source", "target")
OLD_MESSAGES, OLD_BODY_BYTES = 200, 100_000  # These make the copying last, so that a kill hits it.


class Moves(ThreadWorkload):
    """Sends messages, and orders moves as the Supervisor does."""

    progress_per_fault = 10

    def __init__(self, system: SupervisedSystem, seed: int) -> None:
        super().__init__(seed)
        self._system = system
        self._sent = [Random(f"{seed} {k}").randbytes(OLD_BODY_BYTES) for k in range(OLD_MESSAGES)]

    def start(self) -> None:
        address = ",".join(self._system.addresses)
        self._client = self.enter_context(SyncClient("ann", address=address, token=TOKEN, connect_timeout_s=PATIENCE_S))
        for body in self._sent:
            self._client.send("room", body)
        super().start()

    def work(self) -> None:
        while not self.is_over.wait(0.02):
            self._sent.append(b"%d" % len(self._sent))
            assert self._client.send("room", self._sent[-1]).seq == len(self._sent)

    def progress(self) -> int:
        return len(self._sent)

    def faults(self) -> dict[str, Fault]:
        return {role: partial(self._aim, role) for role in ROLES}

    def _aim(self, role: str, dice: Random) -> Strike:
        """Start a move, and return once it copies the log."""
        writer, epoch = self._system.writers[0], until_whole(self._system)["epoch"]
        source, target = eventually(partial(self._try_to_move, dice), PATIENCE_S, "a move has added its target")
        return self._system.kill_of([{"writer": writer, "source": source, "target": target}[role]], 0, epoch)

    @contextlib.contextmanager
    def exposed(self, fault: str) -> Iterator[None]:
        """Wait for no progress, because the move would end in the meantime."""
        yield

    def _try_to_move(self, dice: Random) -> list[str]:
        """Order a move. Return its source and target once it has an extra replica, or nothing if it has ended before."""
        self.await_progress()
        status = until_whole(self._system)
        if not status["spares"]:
            return []
        move = [dice.choice(sorted(status["members"])), dice.choice(sorted(status["spares"]))]
        return move if asyncio.run(self._order(*move)) else []

    async def _order(self, source: str, target: str) -> bool:
        address = self._system.address_of(self._system.writers[0])
        connection = await connect(address, TOKEN, on_message=lambda *_: None, on_closed=lambda *_: None)
        with contextlib.closing(connection):
            connection.send(wire.Move(0, source, target))
            while (status := await connection.request(wire.Status()))["move"]:
                if len(status["members"]) == 4:
                    return True
        return False

    def stop(self) -> None:
        def has_moved() -> bool:
            move = self._try_to_move(self.dice)
            members = self._system.until_writer(move=[], members=lambda members: len(members) == 3)["members"]
            return [store in members for store in move] == [False, True]

        eventually(has_moved, PATIENCE_S, "a move completes")
        super().stop()

    def check(self) -> None:
        until_whole(self._system)
        assert [one.body for one in self._client.history("room", limit=len(self._sent) + 1)] == self._sent
        assert command("verify", "--address", ",".join(self._system.addresses), environment=self._system.environment)["ok"]


@pytest.mark.fault("Any process is killed while a replica moves")
@pytest.mark.long
@pytest.mark.guarantee("G2", "G3", "G5", "G11")
def test_nothing_is_lost_when_the_writer_the_source_or_the_target_of_a_move_is_killed(tmp_path: Path) -> None:
    with SupervisedSystem(tmp_path, stores=5, record=NEW._replace(first_stores=3)) as system, Moves(system, seed()) as moves:
        run_campaign(moves, shuffled(ROLES, len(ROLES), moves.dice))
