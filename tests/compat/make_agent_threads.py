"""Write a LangGraph thread and an Agents SDK session, and save their messages in `agent_threads/`.

Run it with the interpreter of a release, against an empty system: `python make_agent_threads.py COMMIT`.
`tests/integration/test_agents.py` stores the messages again and continues both threads.
"""

import asyncio
import operator
import sys
from pathlib import Path
from typing import Annotated, TypedDict

import msgpack
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

from trilogue.client import SyncClient
from trilogue.client.agents.langgraph import TrilogueSaver
from trilogue.client.agents.openai import TrilogueSession


class State(TypedDict):
    said: Annotated[list[str], operator.add]


def main(release: str) -> None:
    builder = StateGraph(State).add_node("ask", lambda _: {"said": [interrupt("well?")]}).add_edge(START, "ask")
    with SyncClient() as client:
        graph = builder.compile(checkpointer=TrilogueSaver(client))
        for given in {"said": ["x" * 1100]}, Command(resume="one"), {"said": ["next"]}:
            graph.invoke(given, {"configurable": {"thread_id": "golden"}})
        session = TrilogueSession("golden", client)
        asyncio.run(session.add_items([{"role": "user", "content": text} for text in "abc"]))
        asyncio.run(session.pop_item())
        messages = [*client.history("langgraph/golden"), *client.history("openai/golden")]
    rows = [(one.session, one.sender, one.n, one.body) for one in messages]
    (Path(__file__).parent / "agent_threads" / f"{release}.msgpack").write_bytes(msgpack.packb(rows))


if __name__ == "__main__":
    main(sys.argv[1])
