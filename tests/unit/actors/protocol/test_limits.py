"""The default limits are consistent, and inconsistent limits are rejected."""

import copy
import dataclasses
from typing import Any

import pytest

from trilogue.actors.protocol.format.frames import HEADER_BYTES
from trilogue.actors.protocol.format.records import RUN, pack_records
from trilogue.actors.protocol.ids import OUTBOX_ID_HEX_DIGITS, SENDER_BYTES_MAX, SESSION_BYTES_MAX
from trilogue.actors.protocol.invariants import InvariantBroken
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, KIB, MIB, Limits, tuned

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("name", [field.name for field in dataclasses.fields(Limits)])
@pytest.mark.parametrize("value", [0, -1])
def test_every_limit_must_be_positive(name: str, value: int) -> None:
    with pytest.raises(InvariantBroken, match="positive"):
        Limits(**{name: value})


def test_every_fixed_limit_is_positive() -> None:
    assert [name for name, value in vars(tuned()).items() if value <= 0] == []


@pytest.mark.parametrize(
    ("changed", "what"),
    [
        ({"body_bytes_max": 64 * MIB}, "one body fits the outbox"),
        ({"submit_bytes_max": 7 * MIB}, "a full submission plus one more body"),
        ({"frame_bytes_target": 4 * MIB}, "a full frame plus one more run"),
        ({"frame_bytes_max": 8 * MIB, "journal_file_bytes": 64 * MIB}, "a frame fits an append"),
        ({"journal_file_bytes": 6 * MIB}, "a frame fits an empty journal file"),
        ({"history_bytes_max": 7 * MIB}, "a page of history"),
        ({"in_flight_messages_max": 70_000}, "in flight"),
        ({"in_flight_bytes_max": 65 * MIB}, "in flight"),
        ({"frames_in_flight_max": 1}, "one frame can be sent"),
        ({"machine_joined_ms": 30_000}, "returns with a new address"),
    ],
)
def test_inconsistent_limits_are_refused(changed: dict[str, Any], what: str) -> None:
    with pytest.raises(InvariantBroken, match=what):
        tuned(**changed)


def test_small_buffer_limits_lower_the_default_body_limit_to_one_mib() -> None:
    assert DEFAULT_LIMITS.body_bytes_max == 2 * MIB
    for chosen in (
        {"submit_bytes_max": 2 * MIB},
        {"in_flight_bytes_max": 2 * MIB, "outbox_bytes_max": 2 * MIB},
    ):
        assert Limits(**chosen).body_bytes_max == MIB


def test_only_the_settings_of_clients_and_gateways_can_be_passed() -> None:
    with pytest.raises(TypeError, match="tick_ms"):
        Limits(tick_ms=10)
    assert (Limits().tick_ms, tuned(Limits(ping_ms=900), tick_ms=10).tick_ms) == (50, 10)


@pytest.mark.parametrize("limits", [Limits(ping_ms=900), tuned(tick_ms=10)])
def test_limits_survive_copying(limits: Limits) -> None:
    assert copy.deepcopy(limits) == limits != DEFAULT_LIMITS


def test_limits_are_immutable() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        DEFAULT_LIMITS.body_bytes_max = 1  # type: ignore[misc]


def test_every_limit_has_a_unit_in_its_name() -> None:
    units = ("_percent", "_bytes_high", "_max", "_min", "_ms", "_bytes", "_bytes_target", "_per_s")
    assert [field.name for field in dataclasses.fields(tuned()) if not field.name.endswith(units)] == []


def test_frame_with_the_largest_possible_message_stays_within_the_frame_limit() -> None:
    limits = DEFAULT_LIMITS
    session, sender_id = "s" * SESSION_BYTES_MAX, "a" * SENDER_BYTES_MAX + "/" + "0" * OUTBOX_ID_HEX_DIGITS
    run = (RUN, session, sender_id, 1, 1, 2**62, [2**62], [bytes(limits.body_bytes_max)])
    size = HEADER_BYTES + len(pack_records([run]))
    assert size + limits.frame_bytes_target <= limits.frame_bytes_max
    assert size + KIB <= limits.wire_bytes_max
