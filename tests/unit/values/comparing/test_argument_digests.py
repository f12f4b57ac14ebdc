"""The digest of a step's arguments is equal in every process, and differs if their contents do."""

import os
import subprocess
import sys
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from functools import partial
from uuid import UUID

import numpy as np
import pytest
from pydantic import BaseModel

from trilogue.values.comparing.argument_digests import NO_DIGEST, ArgumentDigest, has_digest

pytestmark = pytest.mark.environments("pythons")


def digest_of_arguments(work):
    return ArgumentDigest(work).after_run()


@dataclass
class Line:
    cents: int


class Model(BaseModel):
    cents: int


class Invoice:
    def __init__(self, cents):
        self.cents = cents

    def pay(self):
        pass


WORKS = {
    "argument": lambda n: partial(print, n),
    "keyword": lambda n: partial(print, end=n),
    "closure": lambda n: partial(lambda: n),
    "default": lambda n: partial(lambda m=n: m),
    "instance": lambda n: partial(Invoice(n).pay),
    "middle of a list": lambda n: partial(print, [*range(500), n, *range(500)]),
    "nested": lambda n: partial(print, {"lines": [({"a", str(n)},)]}),
    "dataclass": lambda n: partial(print, Line(n)),
    "model": lambda n: partial(print, Model(cents=n)),
    "decimal": lambda n: partial(print, Decimal(n)),
    "date": lambda n: partial(print, date(2040, 1, n)),
    "id": lambda n: partial(print, UUID(int=n)),
    "array": lambda n: partial(print, np.full(2_000, n)),
    "long text": lambda n: partial(print, f"{'x' * 100_000}{n}{'x' * 100_000}"),
}


@pytest.mark.parametrize("work", WORKS.values(), ids=WORKS)
def test_the_digest_follows_the_contents(work):
    first, again, other = (digest_of_arguments(work(n)) for n in (1, 1, 2))
    assert NO_DIGEST != first == again != other
    assert (has_digest(work(1), first), has_digest(work(2), first)) == (True, False)


def test_an_input_that_the_step_changes_does_not_count():
    client = Invoice(0)
    reading = ArgumentDigest(partial(client.pay, [10]))
    client.cents += 1
    digest = reading.after_run()
    assert (has_digest(partial(Invoice(7).pay, [10]), digest), has_digest(partial(client.pay, [11]), digest)) == (True, False)


def test_the_code_of_the_function_does_not_count():
    assert digest_of_arguments(partial(lambda n: n + 1, 5)) == digest_of_arguments(partial(lambda m: m * 2, 5))


def test_a_value_may_contain_itself():
    cycle = [1]
    cycle.append(cycle)
    assert digest_of_arguments(partial(print, cycle)) != NO_DIGEST


@pytest.mark.parametrize("value", [[*range(5_000)], b"x" * (2 << 20), np.zeros(1 << 20)], ids=["list", "bytes", "array"])
def test_a_large_value_has_no_digest(value):
    assert digest_of_arguments(partial(print, value)) == NO_DIGEST


def test_the_digest_does_not_depend_on_the_hashes_of_a_process():
    program = (
        "from functools import partial; from trilogue.values.comparing.argument_digests import ArgumentDigest;"
        "print(ArgumentDigest(partial(print, {*'abcdefgh'}, dict.fromkeys({*'abcdefgh'}), object())).after_run())"
    )
    printed = {
        subprocess.check_output([sys.executable, "-c", program], env={**os.environ, "PYTHONHASHSEED": seed}) for seed in "12"
    }
    assert len(printed) == 1
    assert int(*printed) != NO_DIGEST


def test_a_large_log_that_grows_during_the_step_does_not_count():
    log = [*range(5_000)]
    reading = ArgumentDigest(partial(print, log, 10))
    log.append(1)
    digest = reading.after_run()
    assert (has_digest(partial(print, log, 10), digest), has_digest(partial(print, log, 11), digest)) == (True, False)


def test_a_container_that_another_thread_changes_meanwhile_is_not_too_large() -> None:
    log = {}

    class Entry:
        @property
        def __dict__(self):  # Python code runs while an item is read, so another thread may run too.
            log[len(log)] = None
            return {}

    digest = ArgumentDigest(work := partial(print, log, "charge"))
    log["own"] = Entry()
    assert has_digest(work, digest.after_run())
