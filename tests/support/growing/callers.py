"""Makes random calls to growing actors, and records their histories for the checker."""

import asyncio
from collections import Counter
from collections.abc import Callable
from random import Random

from growing.actors import Chat, Diary, app
from growing.checker import KINDS, Edit, History, Plain, Seen, anomalies_of
from trilogue.client import Client
from trilogue.cluster import TerminalError

POLL_S = 0.25


class Callers:
    """Calls `chats` and `diaries` actors. A text has up to `size_max` characters, and a tenth of that in a diary."""

    def __init__(self, client: Client, dice: Random, *, chats: int, diaries: int, size_max: int, longest_id: int = 0) -> None:
        self._client, self._dice, self._size_max = client, dice, size_max
        actors = [(kind, f"a{dice.getrandbits(20)}-{k}") for k, kind in enumerate([Chat] * chats + [Diary] * diaries)]
        actors[0] = Chat, actors[0][1].ljust(longest_id, "x")  # Internal sessions have only a digest of a long name.
        self._histories = {actor: History() for actor in actors}
        self._known = dict.fromkeys(actors, 0)
        self.counts: Counter[str] = Counter()
        self.calls_by_worker: Counter[str] = Counter()

    async def call_while(self, is_wanted: Callable[[], bool], *, at_once: int, pause_s: float) -> None:
        """Keep calling, and return when every call has ended."""

        async def keep_calling() -> None:
            while is_wanted():
                actor = self._dice.choice([*self._histories])
                await (self._read(actor) if self._dice.random() < 0.25 else self._change(actor))
                await asyncio.sleep(self._dice.uniform(0, pause_s))

        await asyncio.gather(*(keep_calling() for _ in range(at_once)))

    async def _change(self, actor: tuple[type, str]) -> None:
        dice, history, known = self._dice, self._histories[actor], self._known[actor]
        if history.edits and dice.random() < 0.05:
            edit, known = dice.choice([*history.edits.values()]), 0  # A repeated key gets the first result.
        else:
            size = dice.randint(1, self._size_max if actor[0] is Chat else self._size_max // 10)
            after_s = dice.uniform(0.01, 1.0) if dice.random() < 0.2 else None
            edit = Edit(f"c{len(history.edits)}", dice.choice(KINDS), dice.randrange(1000), size, dice.random() < 0.15, after_s)
            history.edits[edit.id] = edit
        method = getattr(self._client.actor(*actor), "change" if edit.at % 4 else "change_slowly")
        try:
            glance, worker = await method.options(key=edit.id, timeout_s=None)(edit)
        except TerminalError:
            history.failed.add(edit.id)
            self.counts["failed calls"] += 1
        else:
            self._note(actor, Seen(known, edit.at, glance, edit.id))
            self.calls_by_worker[worker] += 1

    async def _read(self, actor: tuple[type, str]) -> None:
        known, at = self._known[actor], self._dice.randrange(1000)
        self._note(actor, Seen(known, at, await self._client.actor(*actor).read.options(timeout_s=None)(at)))

    def _note(self, actor: tuple[type, str], seen: Seen) -> None:
        self._histories[actor].seen.append(seen)
        self._known[actor] = max(self._known[actor], seen.glance[0])
        self.counts["calls" if seen.id else "read-only calls"] += 1

    async def anomalies(self, patience_s: float) -> list[str]:
        """Wait for the scheduled calls, and check each actor. The states are loaded from the stores, which wakes no actor."""
        clock, found = asyncio.get_running_loop().time, []
        deadline = clock() + patience_s
        for (kind, name), history in self._histories.items():
            while True:
                state = await app.state(self._client, f"{kind.__name__}/{name}")
                if len(state.journal) >= len(history.wanted()) or clock() > deadline:
                    break
                await asyncio.sleep(POLL_S)
            final = Plain(state.notes, [*state.journal], [*state.turns], dict(state.members))
            self.counts["scheduled calls"] += sum(id.endswith("+") for id in final.journal)
            found += [f"{anomaly} ({kind.__name__}/{name})" for anomaly in anomalies_of(history, final)]
        return found
