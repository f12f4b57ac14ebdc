"""After a restore, the JavaScript client gets back the messages that were lost, and none that were removed on purpose."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from local_system.gateway import LocalGateway, token_of
from node_tests import run_node_tests
from trilogue import SyncClient, launch

pytestmark = pytest.mark.part("web")


def test_only_lost_messages_return_to_the_outbox(tmp_path: Path) -> None:
    data, backup = tmp_path / "data", tmp_path / "backup"

    def gateway_of(directory: Path) -> LocalGateway:
        return LocalGateway(SimpleNamespace(root=tmp_path, data=directory, environment=os.environ), has_key=True)

    def run_device(gateway: LocalGateway, stage: str) -> None:
        given = {"GATEWAY_URL": gateway.url, "TOKEN": token_of("ann"), "STORAGE": str(tmp_path / "device"), "STAGE": stage}
        run_node_tests(Path(__file__).with_name("restored_outbox.test.mjs"), **given)

    with launch(data=data, in_process=True, allow_tmpfs=True) as cluster, gateway_of(data) as gateway:
        run_device(gateway, "before")
        with SyncClient("host", address=cluster.address, token=cluster.token) as host:
            for room in "deleted", "begun again", "deleted and lost":
                host.delete(room)
            host.send("begun again", b"{}")
            host.trim("trimmed", before=2)
            host.erase("erased", 1)
        subprocess.run([sys.executable, "-m", "trilogue.cluster", "backup", "--data", data, "--to", backup], check=True)
        run_device(gateway, "after")
    shutil.rmtree(data)
    subprocess.run([sys.executable, "-m", "trilogue.cluster", "restore", backup, "--data", data], check=True)
    with launch(data=data, in_process=True, allow_tmpfs=True), gateway_of(data) as gateway:
        run_device(gateway, "restored")
