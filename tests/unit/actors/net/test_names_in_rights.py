"""A name in a token with rights is text, and only a prefix covers several names."""

import warnings

import pytest

from in_process_system import TOKEN, in_system
from trilogue.cli import main as cli
from trilogue.client import Client, Forbidden, Prefix, Rights, new_token


@pytest.mark.parametrize("name", ["*", "a*", "?", "[a-z]", "[*]"])
@in_system
async def test_a_name_gives_only_that_name(system, name):
    own = f"inbox-{name}"
    for session in (own, f"{own}/x", "inbox-a", "inbox-a/x"):
        await system.client.send(session, b"1")
    for entry, wanted in ((own, own), (Prefix(f"{own}/"), f"{own}/x")):
        with warnings.catch_warnings(action="ignore"):
            token = new_token(TOKEN, Rights("eve", read=[entry], write=[entry], trim=[entry], senders=["eve", name]))
        async with Client("eve", address=",".join(system.known.addresses), token=token) as eve:
            assert [one.session for one in await eve.sessions()] == [wanted]
            await eve.send(wanted, b"2")
            for other in ("inbox-a", "inbox-a/x"):
                for attempt in (eve.history, eve.delete, lambda session: eve.send(session, b"2")):
                    with pytest.raises(Forbidden):
                        await attempt(other)
            with pytest.raises(Forbidden):
                await eve.send(wanted, b"3", sender="a")


def test_a_pattern_is_reported_when_the_token_is_made(tmp_path, capsys):
    with pytest.warns(UserWarning, match="Prefix"):
        new_token(TOKEN, Rights("shop", read=["order-*"]))
    (tmp_path / "token").write_text(TOKEN)
    command = ["tokens", "new", "shop", "--data", str(tmp_path), "--to", str(tmp_path / "shop")]
    assert cli.run([*command, "--read", "order-*"]) == 2
    assert "--read-prefix order-" in capsys.readouterr().err
    assert not (tmp_path / "shop").exists()
