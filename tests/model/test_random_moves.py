"""A system is used at random, and moved in rounds to another number of partitions. Users must see no difference.

The exceptions are those that the manual lists. Each is a field that the comparison ignores, or has its own demonstration.
"""

import re
from random import Random

import pytest
from lifecycle_system import System
from moved_club import EXPIRING, ROOMS, WEIGHTS, User, club, everything_in

from manual import PAGES
from trilogue import TrilogueError
from trilogue.client import Prefix, Rights, new_token
from trilogue.cluster import import_messages

STEPS_BEFORE_ROUND = 40
STEPS_AFTER_MOVE = 25
ON_ACTORS = {"open", "admit", "drop", "earn", "give", "write", "schedule"}
TIMES_OF_NEW_MESSAGES = {"sent_at_us", "sent_at", "stored_at_us", "stored_at", "last_stored_at_us", "at"}


def exceptions() -> list[str]:
    [page] = [text for text in map(type(PAGES[0]).read_text, PAGES) if "## What does not carry over" in text]
    table = page.partition("## What does not carry over")[2].partition("\n#")[0]
    return [row.strip("`") for row in re.findall(r"^\| ([^|]+?) \|", table, re.MULTILINE)[1:]]


def without(value, fields: set[str]):
    if isinstance(value, dict):
        return {key: without(item, fields) for key, item in value.items() if key not in fields}
    return [without(item, fields) for item in value] if isinstance(value, list) else value


def check_equal(old: System, new: System, calls: list, ignored: set[str] = frozenset()) -> None:
    fields = {*ignored, *exceptions()}
    before, after = (without(everything_in(system, calls), fields) for system in (old, new))
    for read in before:
        assert after[read] == before[read], f"{read} differs"


def move(old: System, new: System, place, *, is_last: bool) -> None:
    """The old system stays open, because the test goes on to use both."""
    old.export(place)
    if old.kept is not None:  # A test system has no Supervisor that the import could ask for this.
        new.keep(EXPIRING, old.kept)
    import_messages(place, address=new.test.address, token=new.test.token, source_stopped=is_last, progress=lambda _: None)


def switch(old: System, new: System) -> None:
    new.test.advance(to=max(old.test.now, new.test.now))
    old.test.advance(to=new.test.now)
    new.test.start(club)
    new.test.settle()


def judge(seed: int, folder) -> None:
    random = Random(seed)
    old_partitions, new_partitions = random.sample([1, 2, 3, 4], 2)
    kinds = [kind for kind in WEIGHTS if seed % 3 or kind not in ON_ACTORS]
    steps, calls = [], []
    old, new = System(folder, old_partitions), System(folder, new_partitions)
    try:
        old.test.start(club)
        for left in reversed(range(random.choice([2, 3]))):
            steps += [User(old, random, calls).step(kinds) for _ in range(STEPS_BEFORE_ROUND)]
            steps.append("round")
            move(old, new, folder / "moved", is_last=not left)
        revisions = {room: max([0, *(one.revision for one in old.client.edits(room))]) for room in ROOMS}
        switch(old, new)
        check_equal(old, new, calls)
        for _ in range(STEPS_AFTER_MOVE):
            step_seed = random.random()
            steps.append(User(old, Random(step_seed), calls).step(kinds))
            assert User(new, Random(step_seed), calls).step(kinds) == steps[-1]
        for system in (old, new):
            system.test.advance(3_000)
        check_equal(old, new, calls, TIMES_OF_NEW_MESSAGES)
        for room, revision in revisions.items():  # A reader who continues after a saved revision misses no edit.
            first = old.first_seq(room)
            due, found = ({one.seq for one in system.client.edits(room, revision) if one.seq >= first} for system in (old, new))
            assert due <= found
    except BaseException as error:
        error.add_note("\n".join(f"{number}. {step}" for number, step in enumerate(steps, 1)))
        raise
    finally:
        new.test.close()
        old.test.close()


@pytest.mark.part("gate")
@pytest.mark.parametrize("seed", [0])
def test_users_see_what_they_saw_before_a_move(seed, tmp_path) -> None:
    judge(seed, tmp_path)


@pytest.mark.parametrize("seed", range(1, 40))
def test_users_see_what_they_saw_before_many_other_moves(seed, tmp_path) -> None:
    judge(seed, tmp_path)


@pytest.mark.part("gate")
def test_each_exception_of_the_manual_is_real(tmp_path) -> None:
    old, new = System(tmp_path, 2), System(tmp_path, 1)
    with old.test, new.test:
        old.client.send("room", b"first", key="once")
        old.client.send("room", b"second", sender="other")
        for body in (b"third", b"fourth"):
            old.client.replace("room", 2, body)
        old.client.write("written", b"first", n=1)
        old.client.trim("written", before=2)
        old.client.send_batch("batch", [b"a", b"b"])
        old.client.send("order", b"for a handler")
        old.start_workers()
        old.keep(EXPIRING, 1)
        _, cursor = old.follow(None)
        token = new_token(old.test.token, Rights("ann", read=[Prefix("")]))
        move(old, new, tmp_path / "moved", is_last=True)

        def opens(system: System):
            with type(system.client)(address=system.test.address, token=token) as client:
                return client.heads(["room"])

        differences = {
            "sender_id": lambda system: system.client.history("mail")[0].sender_id,
            "n": lambda system: system.client.write("written", b"second", n=2).seq,
            "revision": lambda system: system.client.edits("room")[0].revision,
            "Cursors": lambda system: bool(system.follow(cursor)),
            "Tokens": opens,
        }
        assert [*differences] == exceptions()
        for name, read in differences.items():
            expected = read(old)
            if name in ("n", "Cursors", "Tokens"):
                with pytest.raises(TrilogueError):
                    read(new)
            else:
                assert read(new) != expected, f"{name} carries over"
