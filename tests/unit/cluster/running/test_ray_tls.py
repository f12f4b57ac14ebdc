"""Machines that share Ray's token accept each other's certificates, and no others."""

import contextlib
import socket
import ssl
import threading

import pytest

from trilogue.cluster.running.ray_tls import TlsRefusal, issue_certificate, refusal_by, tls_variables


@pytest.fixture
def machine(tmp_path, monkeypatch):
    def variables_of(name, token):
        monkeypatch.setenv("HOME", str(tmp_path / name))
        monkeypatch.setenv("RAY_AUTH_TOKEN", token)
        issue_certificate(["203.0.113.7"])
        return tls_variables()

    return variables_of


def context_of(protocol, variables):
    context = ssl.SSLContext(protocol)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(variables["RAY_TLS_CA_CERT"])
    context.load_cert_chain(variables["RAY_TLS_SERVER_CERT"], variables["RAY_TLS_SERVER_KEY"])
    return context


@contextlib.contextmanager
def head(variables):
    """Accept one connection, with mutual TLS unless `variables` is None. Yield the address."""

    def serve():
        with server.accept()[0] as plain, contextlib.suppress(OSError):
            tls = variables and context_of(ssl.PROTOCOL_TLS_SERVER, variables)
            with tls.wrap_socket(plain, server_side=True) if tls else plain as connection:
                connection.sendall(b"welcome")
                while connection.recv(4096):
                    pass

    with socket.create_server(("127.0.0.1", 0)) as server:
        (thread := threading.Thread(target=serve)).start()
        yield server.getsockname()
        thread.join()


@pytest.mark.parametrize("name", ["127.0.0.1", "localhost", "203.0.113.7"])
def test_machines_with_one_token_trust_each_other_under_each_of_their_addresses(machine, name):
    client = context_of(ssl.PROTOCOL_TLS_CLIENT, machine("node", "token"))
    with (
        head(machine("head", "token\n")) as address,
        client.wrap_socket(socket.create_connection(address), server_hostname=name) as tls,
    ):
        assert tls.recv(7) == b"welcome"


@pytest.mark.parametrize(("token", "refusal"), [("token", None), ("other", TlsRefusal.OTHER_TOKEN), (None, TlsRefusal.NO_TLS)])
def test_a_head_that_cannot_be_joined_is_told_apart(machine, token, refusal):
    with head(token and machine("head", token)) as (host, port):
        assert refusal_by(f"{host}:{port}", machine("node", "token")) is refusal
