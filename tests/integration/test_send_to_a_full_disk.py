"""`trilogue send` says why it gets no ack."""

import shutil
import time
from unittest import mock

from trilogue import launch
from trilogue.cli import main as cli


def test_a_send_without_an_ack_names_the_full_store(tmp_path, capsys):
    data = tmp_path / "data"
    send = ["send", "room", "hello", "--timeout", "2", "--data", str(data)]
    with launch(data=data, in_process=True, allow_tmpfs=True):
        with mock.patch.object(shutil, "disk_usage", return_value=shutil.disk_usage(data)._replace(free=0)):
            deadline = time.monotonic() + 60
            while cli.run(send) == 0:  # The store looks at its disk from time to time.
                assert time.monotonic() < deadline
        said = capsys.readouterr().err
    assert "partition 0 takes no new messages, because " in said
    assert "is full" in said
