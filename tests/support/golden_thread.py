"""The LangGraph graph whose thread is in the golden files."""

import operator
from typing import Annotated, TypedDict

from langgraph.graph import START, StateGraph
from langgraph.types import interrupt

from trilogue.client.agents.langgraph import TrilogueSaver

THREAD = {"configurable": {"thread_id": "golden"}}
DOCUMENT = "x" * 1100
"""A value above 1 KiB is stored once, and later checkpoints refer to it."""


class State(TypedDict):
    document: str
    said: Annotated[list[str], operator.add]


def graph_on(client):
    builder = StateGraph(State).add_node("ask", lambda _: {"said": [interrupt("well?")]}).add_edge(START, "ask")
    return builder.compile(checkpointer=TrilogueSaver(client))
