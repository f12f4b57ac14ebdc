"""What happens to a parked call depends on why it is parked, and never on the words of its error."""

from dataclasses import dataclass

import pytest

from trilogue import App, Context, TerminalError
from trilogue.commits.commit import HandlerCommit, ParkCause, Parked, pack
from trilogue.commits.commit_codec import commit_of, pack_commit
from trilogue.testing import TestSystem

AWAITS = "A fix or a rollback continues the call, because each worker that starts tries it again."
ASKS = "If the code is right, `trilogue handlers retry` lets the call go on with --anyway, or start with --afresh"
FRAME = 'Traceback (most recent call last):\n  File "shop.py", line 3, in place\n    raise error\n'
ERRORS = "trilogue.actors.protocol.errors"

pytestmark = pytest.mark.real_clock

app = App("causes")
runs = []


def charge():
    runs.append("charge")
    if runs.count("charge") == 1:
        raise TerminalError("declined")


@app.actor
@dataclass
class Order:
    def place(self, text: str) -> None:
        runs.append(text)
        raise TerminalError(text)

    async def pay(self, ctx: Context) -> None:
        try:
            await ctx.once("charge", charge)
        except TerminalError:
            await ctx.once("audit", lambda: None)
            raise


@pytest.fixture
def system():
    runs.clear()
    with TestSystem(app) as system:
        system.allow_failures()
        yield system


def deploy(system):
    system.start(app)
    system.advance(seconds=30)


@pytest.mark.parametrize("text", ["got an unexpected field 'size'", "it has no public method", AWAITS, f"{ASKS}. {AWAITS}"])
def test_a_deploy_does_not_repeat_a_call_for_the_words_of_its_error(system, text):
    system.client.actor(Order, "1").place.send(text)
    system.settle()
    deploy(system)
    assert runs == [text]
    assert [one.needs_choice for one in app.calls(system.client, status="parked")] == [False]


def test_a_skipped_call_keeps_its_error_whatever_that_quotes(system):
    system.client.actor(Order, "1").place.send(f"the supplier says:\n{FRAME}KeyError: 1")
    system.settle()
    system.skip("Order/1")
    assert [one.error_type for one in app.calls(system.client, status="failed")] == ["TerminalError"]


@pytest.mark.part("programs")
def test_a_call_whose_recorded_failure_recurs_needs_a_choice(system):
    system.client.actor(Order, "1").pay.send()
    system.settle()
    system.retry("Order/1")
    deploy(system)
    [parked] = app.calls(system.client, status="parked")
    assert (parked.needs_choice, runs) == (True, ["charge"])
    app.resume(system.client, [parked], anyway=True)
    system.settle()
    assert (app.calls(system.client), runs) == ([], ["charge", "charge"])


@pytest.mark.parametrize(
    ("ending", "cause"),
    [
        (f"{ERRORS}.TerminalError: the supplier got an unexpected field 'size'", ParkCause.OTHER),
        (f"{ERRORS}.InvalidArguments: Order.place() got an unexpected argument 'size'", ParkCause.CODE),
        (f"{ERRORS}.UsageError: Order has no public method 'place'", ParkCause.CODE),
        (f"KeyError: 1. {AWAITS}", ParkCause.CODE),
        (f"CannotContinue: a doubt. {ASKS}. {AWAITS}", ParkCause.CHOICE),
    ],
)
def test_a_commit_without_a_cause_gets_one_and_keeps_it(ending, cause):
    commit = commit_of(pack(HandlerCommit(0, parked=[FRAME + ending, 1, 1, "", [], False, 1, 0])[:14]))
    assert (commit.parked.cause, commit.parked.error_type) == (cause, ending.partition(":")[0].rpartition(".")[2])
    assert commit_of(pack_commit(commit)).parked == commit.parked


def test_a_stored_cause_is_not_derived_again():
    assert not commit_of(pack_commit(HandlerCommit(0, parked=Parked(AWAITS, 1, 1)))).parked.awaits_code
