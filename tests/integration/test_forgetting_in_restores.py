"""A restore repeats each `forget` that a later state knows, and no other."""

import shutil
from contextlib import contextmanager
from dataclasses import dataclass, field

import pytest

from backed_up import in_process
from backed_up.in_process import contents, started
from trilogue import App, Context
from trilogue.client import DirectoryUnusable, NoResult

trilogue, back_up = in_process.trilogue, in_process.back_up
app = App("diaries")


@app.actor
@dataclass
class Diary:
    notes: list[str] = field(default_factory=list)

    def add(self, note: str) -> list[str]:
        self.notes.append(note)
        return [one[:20] for one in self.notes]

    def close(self, ctx: Context) -> None:
        ctx.forget()


@contextmanager
def serving(data, **settings):
    with started(data, **settings) as client, app.start():
        yield client


def has(folder, text):
    return any(text in content for content in contents(folder).values())


def test_no_forgotten_state_result_message_or_grant_returns(trilogue, back_up, tmp_path):
    long_name = "x" * 200
    with serving("data", partitions=2) as client:
        for name in "ann", "bob", long_name:
            client.actor(Diary, name).add("secret")
            client.grant("guest", f"Diary/{name}")
        client.actor(Diary, "ann").add("secret" * 400_000)
        client.actor(Diary, "cy").add("public")
        for room in "room", "kept":
            client.send(room, b"secret" if room == "room" else b"public")
            client.grant("guest", room)
        client.grant("dee", "kept")
        for name in "dee", "guest":
            client.read("kept", 1, member=name)
            client.set_room("kept", muted=True, member=name)
        back_up()
        for name in "Diary/ann", f"Diary/{long_name}", "room", "~read/dee", "$trilogue/grants/dee~":
            client.forget(name)
        client.actor(Diary, "bob").close()
        client.actor(Diary, "ann").add("new")
    report = trilogue("restore", "backup", "--data", "restored")
    forgotten = ["$trilogue/grants/dee~", "Diary/ann", "Diary/bob", f"Diary/{long_name}", "room", "~read/dee"]
    assert (report["forgotten"], report["undeleted"]) == (forgotten, [])
    assert not has(tmp_path / "restored", b"secret")
    assert trilogue("verify", "--data", "restored")["ok"]
    with started("restored") as client:
        assert app.ids(client, Diary) == ["cy"]
        assert (client.grants("guest"), client.grants("dee")) == ({"kept": "write"}, {})
        assert [one[:6] for one in client.members("kept", joined=True)] == [("guest", "write", 1, 0, False, True)]
        assert client.history("room") == client.history("Diary/ann") == client.history("~read/dee") == []
        with pytest.raises(NoResult):
            client.actor(Diary, "ann").add.handle(1).result()
        with app.start():
            notes = [client.actor(Diary, name).add("mine") for name in ("ann", "bob", long_name, "cy")]
        assert notes == [["mine"]] * 3 + [["public", "mine"]]
    assert trilogue("verify", "--data", "restored")["ok"]


def test_the_grants_of_a_forgotten_session_without_messages_do_not_return(trilogue, back_up):
    with started("data") as client:
        client.send("kept", b"public")
        for room in "empty", "kept":
            client.grant("guest", room)
        back_up()
        client.forget("empty")
    trilogue("restore", "backup", "--data", "restored")
    with started("restored") as client:
        assert client.grants("guest") == {"kept": "write"}
        assert client.send("empty", b"anew").seq == 1


def test_what_followed_a_forgetting_that_the_backup_knows_is_kept(trilogue, back_up):
    with serving("data") as client:
        for name in "ann", "bob":
            client.actor(Diary, name).add("old")
        client.forget("Diary/ann")
        client.actor(Diary, "bob").close()
        for name in "ann", "bob":
            client.actor(Diary, name).add("new")
        back_up()
    assert trilogue("restore", "backup", "--data", "restored")["forgotten"] == []
    with serving("restored") as client:
        assert [client.actor(Diary, name).add("mine") for name in ("ann", "bob")] == [["new", "mine"]] * 2


def test_a_restored_system_knows_the_forgetting_too_and_only_revive_undoes_it(trilogue, back_up, tmp_path):
    with serving("data") as client:
        client.actor(Diary, "ann").add("secret")
        client.send("room", b"secret")
        back_up()
        client.forget("Diary/ann")
        client.forget("room")
    trilogue("restore", "backup", "--data", "first")
    shutil.rmtree("data")
    with started("first"):
        pass
    later = "restore", "backup", "--later", "first", "--data"
    assert trilogue(*later, "second")["forgotten"] == ["Diary/ann", "room"]
    assert "matches no session" in trilogue(*later, "third", "--revive", "Diary/an", fails=True)
    assert trilogue(*later, "third", "--revive", "Diary/*")["forgotten"] == ["room"]
    with serving("third") as client:
        assert client.actor(Diary, "ann").add("mine") == ["secret", "mine"]


def test_a_forgetting_is_found_although_partitions_were_added_since(trilogue, back_up):
    with serving("data", partitions=1) as client:
        for name in "abcd":
            client.actor(Diary, name).add("old")
        client.forget("Diary/a")
        client.actor(Diary, "a").add("new")
        back_up()
        client.actor(Diary, "b").close()
    with serving("data", partitions=2) as client:
        client.forget("Diary/c")
    assert trilogue("restore", "backup", "--data", "restored")["forgotten"] == ["Diary/b", "Diary/c"]
    with serving("restored") as client:
        assert [client.actor(Diary, name).add("mine")[:-1] for name in "abcd"] == [["new"], [], [], ["old"]]


def test_no_system_starts_on_a_backup(back_up, tmp_path):
    with started("data"):
        back_up()
    before = contents(tmp_path / "backup")
    with pytest.raises(DirectoryUnusable, match=r"is a backup.*trilogue restore"), started("backup"):
        pass
    assert contents(tmp_path / "backup") == before
