"""A connection spells its peer's address as Ray does, so that the Supervisor can find the actors on a drained machine."""

from types import SimpleNamespace

from trilogue.actors.net.addresses import join_address
from trilogue.actors.net.connection import Connection


def test_machine_address_of_an_ipv6_peer_has_no_brackets():
    assert Connection.machine.fget(SimpleNamespace(peer=join_address("fd00::1", 20_000))) == "fd00::1"
