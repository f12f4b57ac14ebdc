"""Every kind of process is killed while callers use a bank. Money is conserved, and results fit a serial order per account."""

from pathlib import Path

import pytest

from bank.workload import ROLES, Bank
from campaigns.on_ray import ray_faults
from campaigns.runner import run_campaign, shuffled
from campaigns.supervised import SupervisedSystem
from local_system.system import LocalSystem
from seeds import seed
from trilogue.cluster.running.locate import locate

pytestmark = [pytest.mark.part("programs"), pytest.mark.guarantee("G12", "G13", "G14"), pytest.mark.starts_first]


@pytest.mark.case(
    "awaited credits",
    marks=[pytest.mark.part("gate"), pytest.mark.fault("A caller, or any process that serves its call, is killed")],
)
@pytest.mark.parametrize("awaits", [False, True], ids=["one-way credits", "awaited credits"])
def test_a_small_bank_survives_a_kill_of_each_kind_of_process(tmp_path: Path, awaits: bool) -> None:
    with (
        SupervisedSystem(tmp_path) as system,
        Bank(system, system.addresses, seed(), accounts=20, callers=2, gateways=1, awaits=awaits) as bank,
    ):
        run_campaign(bank, shuffled(ROLES, len(ROLES), bank.dice), system.faults())


@pytest.mark.long
@pytest.mark.parametrize("kills", [12])
def test_a_bank_of_a_thousand_accounts_survives_kills(kills: int) -> None:
    survive_on_ray(kills, accounts=1_000, gateways=2)


@pytest.mark.long
@pytest.mark.parametrize("kills", [10])
def test_a_bank_whose_transfers_await_each_other_conserves_money_under_kills(kills: int) -> None:
    survive_on_ray(kills, accounts=20, gateways=1, awaits=True)


def survive_on_ray(kills: int, **options) -> None:
    with LocalSystem(2) as system, Bank(system, locate(None, system.data).addresses, seed(), callers=4, **options) as bank:
        run_campaign(bank, shuffled(ROLES, kills, bank.dice), ray_faults(system))
