"""An order that reserves an item, waits for your approval, and then charges a card.

    python examples/order.py

Press Ctrl-C at the question, or kill the program, and run it again: the same order still waits, and reserves nothing twice.
"""

import sys
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal

from trilogue import App, Context, RetryPolicy, SyncClient, launch

app = App("orders")


# These three functions stand in for outside services. A crash can repeat a step that was running, so each gets a key with
# which a real service would recognize the repetition.
def reserve(item: str, idempotency_key: str) -> None:
    print(f"warehouse: reserved a {item}")


def release(item: str, idempotency_key: str) -> None:
    print(f"warehouse: released the {item}")


def charge(price: Decimal, idempotency_key: str) -> str:
    print(f"bank: charged {price} EUR")
    return f"receipt for {price} EUR"


@app.actor
@dataclass
class Order:
    """Each order is an actor of its own, because an actor runs no other call while one waits."""

    receipt: str | None = None

    async def place(self, ctx: Context, item: str, price: Decimal) -> str:
        # A step. When the method runs again, after a wait or a crash, it gets the stored result instead of calling `reserve`.
        await ctx.once("reserve", reserve, item, ctx.step_key)

        # An event for the call's followers, and a wait for a signal. The call needs no running program while it waits.
        # The signal's name says what is approved, so that the answer to one question never counts for another.
        approval = f"Approve {price} EUR for the {item}"
        ctx.emit(approval)
        if not await ctx.receive(approval, bool, timeout=timedelta(days=3)):  # None after the timeout
            await ctx.once("release", release, item, ctx.step_key)
            return "refused"

        self.receipt = await ctx.once("charge", charge, price, ctx.step_key, retry=RetryPolicy(attempts=5, timeout_s=30))
        return "paid"


def main(client: SyncClient) -> None:
    if unfinished := [(one.id, one.seq) for one in app.calls(client, Order) if one.seq]:
        number, seq = unfinished[0]
        call = client.actor(Order, number).place.handle(seq)  # Any process can get a handle of a call.
        print(f"order {number} is still open")
    else:
        number = str(len(app.ids(client, Order)) + 1)
        print(f"order {number} is new")
        call = client.actor(Order, number).place.start("kettle", Decimal(30))

    approval = next(event.value for event in call.events())
    try:
        answer = input(f"{approval}? [y/n] ")
    except KeyboardInterrupt, EOFError:
        sys.exit(f"\norder {number} keeps waiting: run this program again")
    call.signal(approval, answer.strip().lower() in ("y", "yes"))
    print(f"order {number} is {call.result()}")


if __name__ == "__main__":
    with launch(in_process=True, data="example-data/order"), app.start(), SyncClient() as client:
        main(client)
