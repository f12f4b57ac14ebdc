"""The index of rooms behaves like a dict for each room, whether the room is small or large."""

import random

from trilogue.actors.protocol.format.room_index import RoomIndex


def test_each_room_has_the_last_number_of_each_member():
    rng, index, model = random.Random(1), RoomIndex(), {f"room-{k}": {} for k in range(1_000)}
    for room in rng.choices([*model], [100] * 3 + [1] * 997, k=6_000):
        member, number = f"member-{rng.randrange(80)}", rng.choice([0, 1, rng.getrandbits(64)])
        assert index.get(room, member) == model[room].get(member, 0)
        index.set(room, member, number)
        model[room][member] = number
    expected = {room: {name: number for name, number in members.items() if number} for room, members in model.items()}
    assert {room: index.of(room) for room in model} == expected
    assert index.of("other") == {}
