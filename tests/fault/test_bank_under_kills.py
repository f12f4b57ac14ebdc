"""Every kind of process is killed while callers use a bank. Money is conserved, and results fit a serial order per account."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from bank.campaign import ROLES, Bank
from local_system.bare import TOKEN, BareSystem, serving
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from sizes import full_size
from trilogue.cluster.locate import locate

pytestmark = pytest.mark.guarantee("G12", "G13", "G14")


@pytest.mark.parametrize("awaits", [False, True], ids=["one-way credits", "awaited credits"])
def test_a_small_bank_survives_a_kill_of_each_kind_of_process(tmp_path: Path, awaits: bool) -> None:
    with serving(tmp_path) as system:
        (token_file := tmp_path / "token").write_text(TOKEN)
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "TRILOGUE_TOKEN_FILE": str(token_file)}
        place = SimpleNamespace(root=tmp_path, data=tmp_path, environment=environment, partitions=1)
        with Bank(place, system.addresses, accounts=20, callers=2, gateways=1, awaits=awaits) as bank:
            bank.survive(len(ROLES), partial(bare_actor_killer, system))


@pytest.mark.long
@pytest.mark.parametrize("kills", [12, full_size(100)])
def test_a_bank_of_a_thousand_accounts_survives_kills(kills: int) -> None:
    with LocalSystem(2) as system, Bank(system, locate(None, system.data).addresses, 1_000, callers=4, gateways=2) as bank:
        bank.survive(kills, partial(ray_actor_killer, system))


@pytest.mark.long
@pytest.mark.parametrize("kills", [10, full_size(50)])
def test_a_bank_whose_transfers_await_each_other_conserves_money_under_kills(kills: int) -> None:
    with (
        LocalSystem(2) as system,
        Bank(system, locate(None, system.data).addresses, 20, callers=4, gateways=1, awaits=True) as bank,
    ):
        bank.survive(kills, partial(ray_actor_killer, system))


def bare_actor_killer(system: BareSystem, role: str, dice: Random) -> Callable[[], None]:
    """Return a function that kills a store or, only once, the writer. It also does the Supervisor's work."""
    if role == "store":
        return partial(system.restart, dice.choice(system.stores))
    epoch = system.status("session-0")["epoch"]

    def replace_writer() -> None:
        system.kill("session-0")
        system.take("session-1", epoch=epoch)

    return replace_writer


def ray_actor_killer(system: LocalSystem, role: str, dice: Random) -> Callable[[], None]:
    """Return a function that kills a partition's writer or one of its stores."""
    partition = dice.randrange(system.partitions)
    owner = eventually(lambda: system.is_well() and system.owner_of(partition), COMMAND_TIMEOUT_S, "all actors have restarted")
    pid = system.pid_of(owner["name"] if role == "session" else dice.choice(owner["members"]))
    return partial(system.signal, pid, signal.SIGKILL)
