"""What a rotation reports if its first response is lost, or if it has nothing to do."""

import asyncio
import contextlib
import json
from unittest import mock

import pytest

from statuses import actor_status
from trilogue.actors.net.connection import Refused
from trilogue.actors.protocol.format.refusals import Code
from trilogue.cli import main as cli
from trilogue.cli.commands import tokens as commands
from trilogue.client import Unavailable
from trilogue.cluster.files import ClusterRecord, fields_of
from trilogue.cluster.running import changes


def status(token_changes, tokens):
    record = json.loads(json.dumps(fields_of(ClusterRecord("c", 7, 1, 3, 0, "now", 0, 3, 1, token_changes=token_changes))))
    return {"actors": {"supervisor": actor_status("supervisor", address="here", record=record, tokens=tokens)}}


def test_a_refused_retry_is_a_success_only_if_this_command_has_added_the_token(monkeypatch):
    def rotate(before, after):
        responses = [Unavailable("the connection is closed"), Refused(Code.INVALID_RANGE, "two tokens are valid already")]
        connection = mock.Mock(request=mock.AsyncMock(side_effect=responses))
        monkeypatch.setattr(changes, "connection_to", lambda *_: contextlib.nullcontext(connection))
        monkeypatch.setattr(commands, "gather_running", mock.AsyncMock(return_value=before))
        monkeypatch.setattr(changes, "gather", mock.AsyncMock(return_value=after))
        asyncio.run(commands.rotate_token(mock.Mock(), is_new=True))

    for module in (changes, commands):
        monkeypatch.setattr(module, "check_system_responds", mock.AsyncMock())
    rotate(status(0, 1), status(1, 2))
    with pytest.raises(Unavailable, match="two tokens are valid already"):
        rotate(status(1, 2), status(1, 2))


@pytest.mark.parametrize(("tokens", "says"), [(2, "only the newest token is valid"), (1, "has revoked nothing")])
def test_retire_says_whether_it_has_revoked_a_token(monkeypatch, capsys, tokens, says):
    monkeypatch.setattr(commands, "locate", mock.Mock())
    monkeypatch.setattr(commands, "gather_running", mock.AsyncMock(return_value=status(1, tokens)))
    for name in ("check_system_responds", "request_supervisor"):
        monkeypatch.setattr(commands, name, mock.AsyncMock())
    assert cli.run(["tokens", "retire"]) == 0
    assert says in capsys.readouterr().out
