"""The loss of one machine under load. The long cases are in ``test_machines`` and ``test_any_machine``."""

import pytest

from local_system.bare import PATIENCE_S
from local_system.machines import Machines, Sender, until_apart
from local_system.waiting import eventually

pytestmark = pytest.mark.part("gate")


@pytest.mark.fault("A machine loses power, even Ray's head")
@pytest.mark.guarantee("G1", "G2", "G3", "G4", "G5", "G11")
def test_no_message_is_lost_when_a_machine_loses_power() -> None:
    """Acks must also resume.

    Unlike a killed process, a lost machine closes no connection, so its peers must detect the loss by timeouts.
    """
    with Machines(3) as machines:
        for machine in machines.addresses:
            machines.start_ray(machine)
        machines.up(1, "--partitions", "2")
        sender = Sender(machines, 1)
        until_apart(machines)
        actors = eventually(lambda: machines.status(1), PATIENCE_S, "the system responds")["actors"].values()
        writers_hosts = {one["address"].rpartition(":")[0] for one in actors if one.get("partition") is not None}
        # Each machine has replicas and a voter. Machine 1 also has the sender and the Ray head.
        machines.off(2 if machines.addresses[2] in writers_hosts else 3)
        sender.until_acked()
        result = sender.check()
        assert result["wrong"] == []
        assert result["messages"] > 0
