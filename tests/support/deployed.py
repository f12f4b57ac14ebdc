"""Releases of one program, for tests that deploy them one after another."""

import sys
import textwrap
import types

HEADER = """
import asyncio, enum
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Annotated
from pydantic import AfterValidator
from trilogue import App, CallFailed, Context, DurableList, RetryPolicy, TerminalError, retried

app = App("shop")

@app.actor
@dataclass
class Wallet:
    def charge(self, amount: int) -> int:
        paid.append(amount)
        return amount
"""


class Shop:
    """Deploys releases of the module `shop` to a `TestSystem`. `paid` has the amounts of its effects."""

    def __init__(self, system, monkeypatch):
        self.system = system
        self.paid = []
        self._monkeypatch = monkeypatch
        system.allow_failures()

    def load(self, source):
        module = types.ModuleType("shop")
        module.paid = self.paid
        self._monkeypatch.setitem(sys.modules, "shop", module)
        exec(compile(HEADER + textwrap.dedent(source), "shop.py", "exec", dont_inherit=True), vars(module))
        return module

    def deploy(self, source):
        self.module = self.load(source)
        self.system.start(self.module.app)
        self.system.settle()

    def order(self, id="1"):
        return self.system.client.actor(self.module.Order, id)

    def reason(self):
        """Return the last line of the reason for which the only failing actor is parked."""
        self.system.settle()
        [failure] = self.system.failures
        assert failure.is_parked
        return failure.error.splitlines()[-1]
