"""A Python that was built with an old C library, such as conda-forge's 3.11.7, lacks some of Linux's names."""

import os
import subprocess
import sys

PROGRAM = """
import os, socket, sys, time
user_timeout = vars(socket).pop("TCP_USER_TIMEOUT", 18)
for module, name in (os, "memfd_create"), (os, "O_TMPFILE"), (time, "CLOCK_BOOTTIME"):
    vars(module).pop(name, None)
from trilogue import SyncClient, launch
from trilogue.gateway.serving.server import bind
with bind("127.0.0.1", 0) as listener:
    assert listener.getsockopt(socket.IPPROTO_TCP, user_timeout) > 0
with launch(in_process=True, data=sys.argv[1], allow_tmpfs=True) as system:
    with SyncClient("ann", address=system.address, token=system.token) as client:
        print(client.send("room", b"hello").seq, client.history("room")[0].body)
"""


def test_a_system_a_client_and_a_gateways_socket_work_without_those_names(tmp_path):
    environment = os.environ | {"XDG_STATE_HOME": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path / "data"], env=environment, capture_output=True, text=True)
    assert (done.stdout, "AttributeError" in done.stderr) == ("1 b'hello'\n", False), done.stderr
