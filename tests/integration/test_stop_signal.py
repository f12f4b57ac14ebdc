"""A stop signal takes effect wherever it arrives."""

import signal
import subprocess
import sys
import threading

import pytest

from local_system.waiting import eventually
from trilogue.cluster import App
from trilogue.testing import TestSystem

pytestmark = pytest.mark.part("programs")

DEADLINE_S = 60


def test_a_running_app_stops_at_a_signal_that_another_thread_has_received() -> None:
    """The kernel may deliver a process's signal to any of its threads, but Python handles it only in the main one."""
    app, has_returned, was_stuck = App("shop"), threading.Event(), threading.Event()
    app.on("order")(lambda event, ctx: None)

    def receive_signal() -> None:
        eventually(lambda: signal.getsignal(signal.SIGTERM) is signal.default_int_handler, DEADLINE_S, "the app to run")
        app.state(client, "order", after=client.send("order", b""))
        signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
        if not has_returned.wait(DEADLINE_S):
            was_stuck.set()
            signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)

    with TestSystem() as system:
        client, receiver = system.client, threading.Thread(target=receive_signal)
        receiver.start()
        app.run()
        has_returned.set()
        receiver.join()
    assert not was_stuck.is_set()


SIGNAL_IN_A_FINALIZER = """
import signal, time
from trilogue.cluster.terminal import stop_once

class Finalized:
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)

stop_once()
try:
    Finalized()
    time.sleep(20)
except KeyboardInterrupt:
    print("stopped")
"""


def test_a_command_stops_at_a_signal_that_arrives_where_python_discards_exceptions() -> None:
    done = subprocess.run([sys.executable, "-c", SIGNAL_IN_A_FINALIZER], capture_output=True, text=True, check=True)
    assert (done.stdout, done.stderr) == ("stopped\n", "")
