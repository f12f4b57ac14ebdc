"""Version negotiation in the handshake, and the error that names the side to upgrade."""

from typing import Any

import pytest

from trilogue.actors.net.handshake import NONCE_BYTES, Handshake
from trilogue.actors.protocol.errors import NotAuthorized, ProtocolError, VersionMismatch

STORE, CLIENT = "10.0.0.1:7000", "10.0.0.2:50123"


def meet(store: tuple[int, int], client: tuple[int, int]) -> tuple[Handshake, Handshake]:
    """Run a handshake and return both sides. `store` and `client` are their (oldest, newest) versions."""
    acceptor, connector = Handshake("token", {}, *store), Handshake("token", None, *client)
    answers: list[list[Any]] = []
    verdicts: list[list[Any]] = []
    connector.take(acceptor.challenge(), answers.append, STORE)
    try:
        acceptor.take(answers.pop(), verdicts.append, CLIENT)
    finally:
        connector.take(verdicts.pop(), answers.append, STORE)
    return acceptor, connector


@pytest.mark.parametrize(
    ("store", "client", "spoken"),
    [((2, 2), (2, 2), 2), ((2, 3), (2, 2), 2), ((2, 2), (2, 3), 2), ((2, 4), (3, 5), 4), ((3, 3), (2, 3), 3)],
)
def test_the_handshake_picks_the_newest_protocol_version_that_both_sides_support(
    store: tuple[int, int], client: tuple[int, int], spoken: int
) -> None:
    assert [side.version for side in meet(store, client)] == [spoken, spoken]


@pytest.mark.parametrize(
    ("store", "client", "old", "side"), [((3, 4), (2, 2), "10.0.0.2", "client"), ((2, 2), (3, 4), "10.0.0.1", "server")]
)
def test_version_mismatch_error_names_the_side_to_upgrade(
    store: tuple[int, int], client: tuple[int, int], old: str, side: str
) -> None:
    with pytest.raises(
        VersionMismatch,
        match=rf"on {old} is too old.*speaks version 2, and 3 is needed.*: upgrade it there \(the {side} [^(]*$",
    ):
        meet(store, client)


def test_wrong_token_is_reported_instead_of_a_version_mismatch() -> None:
    said: list[list[Any]] = []
    with pytest.raises(ProtocolError, match="wrong token"):
        Handshake("token", {}, 3, 4).take([b"TRLG", 2, bytes(NONCE_BYTES), bytes(32)], said.append, CLIENT)
    assert "the token is wrong" in said[0][1]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (
            "the trilogue on 10.0.0.2 is too old for the one that it talks to (it speaks version 2, and 4 is needed): "
            "upgrade it there",
            VersionMismatch,
        ),
        ("the token is wrong: use the token file that `trilogue up` wrote", NotAuthorized),
    ],
)
def test_handshake_refusals_from_earlier_releases_map_to_the_right_error_type(text: str, error: type[Exception]) -> None:
    connector = Handshake("token", None)
    connector.take(Handshake("token", {}).challenge(), lambda _: None, STORE)
    with pytest.raises(NotAuthorized) as raised:
        connector.take([1, text], lambda _: None, STORE)
    assert type(raised.value) is error
