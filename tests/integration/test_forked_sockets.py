"""A forked child keeps none of our sockets, keeps all of the program's own, and does not disturb its parent."""

from contextlib import closing

import pytest

from local_system.scripts import Scripts

PRELUDE = """
    import asyncio, gc, os, socket, sys, threading, time, warnings
    import psutil
    from trilogue import App, SyncClient, launch

    warnings.filterwarnings("ignore", "This process .* is multi-threaded")

    def ports_in_child():
        \"""Fork, and return the local ports of the child's sockets. The child exits normally.\"""
        reader, writer = os.pipe()
        if (pid := os.fork()) == 0:
            gc.collect()
            os.write(writer, " ".join(str(one.laddr.port) for one in psutil.Process().net_connections()).encode())
            sys.exit()
        os.close(writer)
        assert os.waitpid(pid, 0)[1] == 0
        with open(reader) as answer:
            return sorted(map(int, answer.read().split()))

    def ports_of(*sockets):
        return sorted(one.getsockname()[1] for one in sockets)
"""


@pytest.fixture
def scripts(tmp_path):
    with closing(Scripts(tmp_path)) as scripts:
        yield scripts


def test_a_child_keeps_no_socket_of_a_system_a_worker_a_client_or_a_gateway(scripts):
    body = """
        from dataclasses import dataclass
        from http.client import HTTPConnection
        from trilogue.cluster.gateway import Gateway
        from trilogue.gateway.serving import server
        from trilogue.cluster.gateway import owner_token

        app = App("echoes")

        @app.actor
        @dataclass
        class Echo:
            def say(self, text: str) -> str:
                return text

        def head():
            with open("data/token") as file:
                browser.request("HEAD", "/v1/stream/room", headers={"authorization": f"Bearer {owner_token(file.read())}"})
            with browser.getresponse() as response:
                return response.status

        socket.setdefaulttimeout(300)
        launch(data="data", in_process=True, allow_tmpfs=True)
        app.start()
        client = SyncClient("ann").open()
        listener = server.bind("127.0.0.1", 0)
        threading.Thread(target=asyncio.run, args=(server.serve(Gateway(), listener, id),), daemon=True).start()
        browser = HTTPConnection(*listener.getsockname(), timeout=None)
        print(client.send("room", b"").seq, client.actor(Echo, "a").say("before"), head())
        assert ports_in_child() == ports_of(browser.sock)
        assert os.get_blocking(browser.sock.fileno())
        print(client.send("room", b"").seq, client.actor(Echo, "a").say("after"), head())
    """
    assert scripts.start(PRELUDE, body).finish() == "1 before 200\n2 after 200\n"


def test_a_child_keeps_the_programs_sockets_that_reuse_our_descriptors_and_ports(scripts):
    body = """
        with launch(data="data", in_process=True, allow_tmpfs=True) as cluster, SyncClient("ann") as client:
            client.send("room", b"")
        own = [socket.create_server(("127.0.0.1", int(address.rpartition(":")[2]))) for address in cluster.addresses]
        own += [socket.create_server(("127.0.0.1", 0)) for _ in range(100)]
        assert ports_in_child() == ports_of(*own)
    """
    assert scripts.start(PRELUDE, body).finish() == ""


def test_a_child_keeps_no_socket_that_is_still_connecting(scripts):
    body = """
        listener = socket.create_server(("127.0.0.1", 0), backlog=0)
        filler = socket.create_connection(listener.getsockname())  # The kernel now ignores further connections.
        client = SyncClient("ann", address="%s:%d" % listener.getsockname(), token="t", connect_timeout_s=300)
        threading.Thread(target=client.open, daemon=True).start()
        while not any(one.status == psutil.CONN_SYN_SENT for one in psutil.Process().net_connections()):
            time.sleep(0.01)
        assert ports_in_child() == ports_of(listener, filler)
    """
    assert scripts.start(PRELUDE, body).finish() == ""
