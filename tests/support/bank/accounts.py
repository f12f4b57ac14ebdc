"""The bank's actor class. Each method returns (version, balance), where the version is the number of changes so far."""

from dataclasses import dataclass, field

from trilogue.client import CallTimeout
from trilogue.cluster import App, Context, TerminalError, read_only

app = App("bank")
DEADLOCK_S = 0.1  # So short that timeouts also race with calls that are about to begin.


@app.actor
@dataclass
class Account:
    balance: int = 100
    journal: list[str] = field(default_factory=list)  # The id of each change. The credit of transfer X has the id "X+".

    def deposit(self, id: str, amount: int) -> tuple[int, int]:
        self.balance += amount
        self.journal.append(id)
        return self.statement()

    def withdraw(self, id: str, amount: int) -> tuple[int, int]:
        """Change the balance before checking it, so that a refused withdrawal has to be rolled back."""
        version, balance = self.statement()
        result = self.deposit(id, -amount)
        if self.balance < 0:
            raise TerminalError(f"{version} {balance}")
        return result

    async def transfer(self, ctx: Context, id: str, amount: int, to: str) -> tuple[int, int]:
        ctx.actor(Account, to).deposit.send(f"{id}+", amount)
        return self.withdraw(id, amount)

    async def wire(self, ctx: Context, id: str, amount: int, to: str) -> tuple[int, int]:
        """Transfer by awaiting the credit. Wires in opposite directions deadlock, and one of them is then refused."""
        version, balance = self.statement()
        result = self.withdraw(id, amount)
        try:
            await ctx.actor(Account, to).deposit.options(timeout_s=DEADLOCK_S)(f"{id}+", amount)
        except CallTimeout:
            raise TerminalError(f"{version} {balance}") from None
        return result

    @read_only
    def statement(self) -> tuple[int, int]:
        return len(self.journal), self.balance

    @read_only
    def audit(self) -> tuple[int, list[str]]:
        return self.balance, self.journal
