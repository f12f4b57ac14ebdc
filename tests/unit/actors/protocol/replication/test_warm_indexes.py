"""Which replicas keep their index up to date."""

from __future__ import annotations

import pytest

from trilogue.actors.protocol.replication.warm_indexes import warm_stores


@pytest.mark.parametrize(("machines", "warm"), [("", ""), ("1", "a"), ("111", "ab"), ("123", "ab"), ("11123", "abd")])
def test_first_survivor_of_a_lost_store_or_machine_is_warm(machines: str, warm: str) -> None:
    assert warm_stores(dict(zip("abcde", machines, strict=False))) == [*warm]
