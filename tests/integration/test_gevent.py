"""In a program that gevent has patched, clients work, and whatever needs real threads is refused."""

from contextlib import closing
from dataclasses import dataclass

import pytest

from local_system.scripts import Scripts
from trilogue import App, launch

PATCH = """
    import gevent.monkey
    gevent.monkey.patch_all()
"""
IMPORTS = """
    import asyncio, os, signal, sys, time
    from dataclasses import dataclass
    from trilogue import App, Client, SyncClient, launch
    from trilogue.client import UsageError
    from trilogue.testing import TestSystem

    app = App("doubles")

    @app.actor
    @dataclass
    class Doubler:
        def double(self, n: int) -> int:
            return 2 * n
"""
either_order = pytest.mark.parametrize("start", [(PATCH, IMPORTS), (IMPORTS, PATCH)], ids=["patched first", "imported first"])
app = App("doubles")


@app.actor
@dataclass
class Doubler:
    def double(self, n: int) -> int:
        return 2 * n


@pytest.fixture
def scripts(tmp_path):
    with launch(data=tmp_path / "data", in_process=True, allow_tmpfs=True) as cluster, closing(Scripts(tmp_path)) as scripts:
        address = cluster.address.replace("127.0.0.1", "localhost")  # Resolving a name needs a thread.
        scripts.environment |= {"TRILOGUE_ADDRESS": address, "TRILOGUE_TOKEN_FILE": str(cluster.data / "token")}
        yield scripts


@either_order
def test_several_clients_send_call_and_subscribe_side_by_side(scripts, start):
    body = """
        def chat(n):
            with SyncClient("ann", outbox=f"{n}.db") as client, client.subscribe("room", cursor="seen") as messages:
                client.send("room", b"")
                for _ in range(3):  # This waits for the other greenlets.
                    messages.confirm(message := next(messages))
                assert asyncio._get_running_loop() is None, "Django would take this for async code"
                return message.seq, client.actor(Doubler, "a").double(n)

        print([one.get() for one in [gevent.spawn(chat, n) for n in range(3)]])
        last = SyncClient("ann").open()
        print(asyncio.run(asyncio.sleep(0.01, "own loop")), last.send("room", b"").seq)
    """
    with app.start():
        assert scripts.start(*start, body).finish() == "[(3, 0), (3, 2), (3, 4)]\nown loop 4\n"


def test_an_inherited_client_stays_still_in_a_forked_child(scripts):
    body = """
        client = SyncClient("ann", outbox="ann.db").open()
        posted = client.post("room", b"parent")
        if (pid := os.fork()) == 0:
            with SyncClient("bob") as own:
                own.send("other", b"child")
            print(posted.running() or posted.done())
            sys.exit()
        print(os.waitpid(pid, 0)[1], posted.result().seq, client.heads(["room", "other"]))
    """
    assert scripts.start(PATCH, IMPORTS, body).finish() == "False\n0 1 {'room': 1, 'other': 1}\n"


def test_ctrl_c_reaches_the_program_when_it_interrupts_the_clients_greenlet(scripts):
    body = """
        try:
            with SyncClient("ann") as client:
                client.post("room", b"").add_done_callback(lambda _: signal.default_int_handler(signal.SIGINT, None))
                time.sleep(600)
        except KeyboardInterrupt:
            print("interrupted")
    """
    assert scripts.start(PATCH, IMPORTS, body).finish() == "interrupted\n"


@either_order
def test_whatever_needs_real_threads_names_gevent_as_the_cause(scripts, start):
    body = """
        import uvloop

        for begin in (
            app.start,
            app.run,
            lambda: app.start(workers=1),
            lambda: launch(data="other"),
            lambda: launch(in_process=True, data="other"),
            lambda: TestSystem(app),
            lambda: TestSystem(app, real=True),
            lambda: uvloop.run(Client("ann", outbox="ann.db").open()),
        ):
            try:
                begin()
            except UsageError as error:
                print("gevent" in str(error))
    """
    assert scripts.start(*start, body).finish() == "True\n" * 8
    assert not (scripts.folder / "other").exists()


def test_a_client_from_before_the_patching_names_gevent_and_still_closes(scripts):
    opening = """
        client = SyncClient("ann").open()
        client.post("room", b"")
    """
    body = """
        try:
            client.send("room", b"")
        except UsageError as error:
            print("refused:", "gevent" in str(error))
        client.close()
        with SyncClient("ann") as client:
            print("stored:", client.heads(["room"]))
    """
    output = scripts.start(IMPORTS, opening, PATCH, body).finish()
    assert "refused: True\n" in output
    assert "stored: {'room': 1}\n" in output
