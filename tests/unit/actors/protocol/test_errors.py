"""Every error survives pickling (Ray carries it between processes) and appears in the module docstring's class tree."""

import copy
import inspect
import pickle  # noqa: TID251  # what Ray does with an error
import re

import pytest

from trilogue.actors.net import connection
from trilogue.actors.protocol import errors, invariants
from trilogue.actors.protocol.errors import GivenUp, HistoryTrimmed, NumberTooHigh, TrilogueError, Unsent
from trilogue.actors.protocol.format.refusals import Code

pytestmark = pytest.mark.quick

CLASSES = [kind for _, kind in inspect.getmembers(errors, inspect.isclass) if issubclass(kind, TrilogueError)]


def example(kind: type[Exception]) -> Exception:
    if kind is Unsent:
        return Unsent(3)
    if kind is NumberTooHigh:
        return NumberTooHigh("4 is next", 4)
    if kind is errors.UnexpectedSeq:
        return errors.UnexpectedSeq("room", 3, 5)
    if kind is GivenUp:
        return GivenUp("it may have been stored", True)
    if kind is errors.PostsFailed:
        return errors.PostsFailed({0: GivenUp("it may have been stored", True)}, [None])
    if kind is HistoryTrimmed:
        return HistoryTrimmed("room", 5, 7)
    return kind("the text says what to do")


@pytest.mark.parametrize("kind", CLASSES, ids=lambda kind: kind.__name__)
def test_error_survives_pickling_with_its_text_and_its_class(kind: type[Exception]) -> None:
    error = example(kind)
    for twin in (pickle.loads(pickle.dumps(error)), copy.copy(error)):  # noqa: S301
        assert type(twin) is kind
        assert str(twin) == str(error)
        assert twin.args == error.args
        assert repr(vars(twin)) == repr(vars(error))  # An attribute may hold errors, which never equal their copies.


def test_count_of_unsent_messages_survives_pickling() -> None:
    twin = pickle.loads(pickle.dumps(Unsent(17)))  # noqa: S301
    assert twin.count == 17
    assert str(twin).startswith("17 messages were not acked")
    assert "outbox=FILE" in str(twin)


def test_history_trimmed_error_keeps_its_sessions_when_pickled() -> None:
    twin = pickle.loads(pickle.dumps(HistoryTrimmed("room", 5, 7, {"room": 7, "hall": 3})))  # noqa: S301
    assert (twin.session, twin.first_available, twin.gone) == ("room", 7, {"room": 7, "hall": 3})
    assert "after=6; so are messages of 1 other session" in str(twin)
    assert HistoryTrimmed("room", 5, 7).gone == {"room": 7}


def test_request_refusal_and_broken_invariant_survive_pickling() -> None:
    refused = pickle.loads(pickle.dumps(connection.Refused(Code.NOT_HERE, "ask WHERE")))  # noqa: S301
    assert (refused.code, refused.text, str(refused)) == (Code.NOT_HERE, "ask WHERE", "ask WHERE")
    assert str(pickle.loads(pickle.dumps(invariants.InvariantBroken("x")))) == "x"  # noqa: S301


def test_error_tree_in_the_docstring_matches_the_class_hierarchy() -> None:
    assert errors.__doc__ is not None
    drawn: dict[str, str] = {}
    path: dict[int, str] = {0: "TrilogueError"}
    for line in errors.__doc__.splitlines():
        if found := re.match(r"^([│ ]*)[├└]── (\w+) ", line):
            depth = len(found[1]) // 4
            path[depth] = found[2]
            drawn[found[2]] = path[depth - 1]
    real = {}
    for kind in CLASSES:
        if kind is not TrilogueError:
            real[kind.__name__] = next(base.__name__ for base in kind.__bases__ if issubclass(base, TrilogueError))
    assert drawn == real


def test_an_error_code_is_marked_final_exactly_if_a_retry_can_never_succeed() -> None:
    final = {code.name for code in Code if code.final}
    assert final == {
        "FORBIDDEN",
        "CLOSED",
        "CONFLICTING_RETRY", "INVALID_SESSION", "INVALID_SENDER", "INVALID_RANGE", "MESSAGE_TOO_LARGE", "MALFORMED",
        "CORRUPT", "PROOF_OF_LOSS", "CONFLICTING_KEY", "TRIMMED", "NOT_A_CALL",
    }  # fmt: skip
