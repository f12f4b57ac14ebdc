"""An agent of the OpenAI Agents SDK that streams to a browser, and asks for approval before it refunds.

    python examples/agent.py

Open the link that it prints, and write "Where is my kettle?". The model is scripted, so it needs no API key. The program needs
the `http` and `agents` extras, and Starlette.
"""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import uvicorn
from agents import Agent, RunConfig, function_tool
from agents.testing import ScriptedModel, assistant_message, function_call
from agents.tool_context import ToolContext
from openai.types.responses import ResponseCompletedEvent, ResponseTextDeltaEvent
from starlette.applications import Starlette
from starlette.responses import HTMLResponse
from starlette.routing import Mount, Route

from trilogue import App, Context, launch, read_only
from trilogue.client.agents.openai import run_agent, with_context
from trilogue.cluster.gateway import Gateway, owner_token

app = App("assistant")


@app.actor
@dataclass
class Wallet:
    euros: int = 0

    def add(self, euros: int) -> int:
        self.euros += euros
        return self.euros


@function_tool  # Each call of a tool or of the model is a step, so a replay takes its stored result.
def find_order(item: str) -> str:
    return f"The {item} cost 30 EUR."


@function_tool
async def track_parcel(item: str) -> str:
    return f"The {item} was lost."


@function_tool
@with_context  # This tool gets the call's context, so it can wait for a signal and call actors.
async def refund(ctx: Context, call: ToolContext, euros: int) -> str:
    signal = f"approve:{call.tool_call_id}"
    ctx.emit({"asks": signal, "question": f"Refund {euros} EUR?"})
    is_approved = await ctx.receive(signal, bool, timeout=timedelta(days=3))
    ctx.emit({"decided": signal})
    if not is_approved:
        return "The refund was refused."
    return f"Your wallet now has {await ctx.actor(Wallet, ctx.id).add(euros)} EUR."


def script(talk: list[Any]) -> tuple[str, dict[str, Any]]:
    """Return what the model says next, and the tools that it calls."""
    if talk[-1].get("role") == "user":
        return "Let me look that up.", {"find_order": {"item": "kettle"}, "track_parcel": {"item": "kettle"}}
    if "lost" in talk[-1]["output"]:
        return f"{talk[-2]['output']} {talk[-1]['output']}", {"refund": {"euros": 30}}
    return talk[-1]["output"], {}


async def words(text: str) -> AsyncIterator[str]:
    for word in text.split():
        await asyncio.sleep(0.2)
        yield word + " "


class Scripted(ScriptedModel):
    """Stands in for a real model, and streams the script word by word."""

    async def stream_response(self, *_, **request):
        text, tools = script(talk := request["input"])
        said = ""
        async for word in words(text):
            said += word
            yield ResponseTextDeltaEvent.model_construct(type="response.output_text.delta", delta=word)
        output = [assistant_message(said, item_id=f"message-{len(talk)}")]
        output += [function_call(name, arguments, call_id=f"{name}-{len(talk)}") for name, arguments in tools.items()]
        yield ResponseCompletedEvent.model_construct(type="response.completed", response={"output": output})


agent = Agent(name="support", model=Scripted(), tools=[find_order, track_parcel, refund])  # Name a real model here.


@app.actor
@dataclass
class Chat:
    talk: list[Any] = field(default_factory=list)

    async def ask(self, ctx: Context, question: str) -> str:
        talk = [*self.talk, {"role": "user", "content": question}]
        result = await run_agent(ctx, agent, talk, run_config=RunConfig(tracing_disabled=True))
        self.talk = result.to_input_list()
        return result.final_output

    @read_only
    def history(self) -> list[Any]:
        return self.talk


PAGE = """<!doctype html><input id="say" placeholder="Ask something" disabled> <button id="halt" hidden>Stop</button>
<p id="answer"></p>
<p id="approval" hidden><span id="question"></span> <button id="yes">Approve</button> <button id="no">Refuse</button></p>
<p id="outcome"></p>
<script type="module">
import { connect } from "/trilogue.js"
if (location.hash.startsWith("#token=")) {
  localStorage.token = location.hash.slice("#token=".length)
  location.hash = ""
}
const client = await connect({ url: location.origin, getToken: () => localStorage.token })

async function follow(call) {
  location.hash = call.seq  // a reload finds the call again
  answer.textContent = outcome.textContent = ""
  say.disabled = true
  halt.hidden = false
  halt.onclick = () => call.cancel()
  for await (const { values } of call.events()) {  // `values` omits the text of a model call that was repeated
    answer.textContent = values.map(value => value.text ?? "").join("")
    const open = values.find(({ asks }) => asks && !values.some(({ decided }) => decided === asks))
    approval.hidden = !open
    question.textContent = open?.question ?? ""
    yes.onclick = () => call.signal(open.asks, true)
    no.onclick = () => call.signal(open.asks, false)
  }
  const failed = problem => (problem.error?.type === "CallCancelled" ? "Stopped." : problem.message)
  outcome.textContent = await call.result().then(() => "Done.", failed)
  approval.hidden = halt.hidden = true
  say.disabled = false
}

say.onkeydown = async ({ key }) => key === "Enter" && follow(await client.start("Chat", "ann", "ask", { question: say.value }))
if (location.hash) follow(client.handle("Chat", "ann", Number(location.hash.slice(1))))
else say.disabled = false
</script>"""

if __name__ == "__main__":
    routes = [Route("/", lambda request: HTMLResponse(PAGE)), Mount("/", Gateway())]
    with launch(in_process=True, data="example-data/agent") as cluster, app.start():
        link = f"http://127.0.0.1:8000/#token={owner_token(cluster.token, 'ann')}"
        print(f"Open {link} and write: Where is my kettle?", flush=True)
        uvicorn.run(Starlette(routes=routes), port=8000, log_level="warning", timeout_graceful_shutdown=1)
