"""Describes a run of the OpenAI Agents SDK in texts that are equal in all attempts, so that ``run_ids`` can recognize it."""

import dataclasses
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID

from agents import Agent, OpenAIChatCompletionsModel, OpenAIProvider, OpenAIResponsesModel, RunContextWrapper
from pydantic import BaseModel

DESCRIBED_DEPTH_MAX: Final = 6
_NAMING_ATTRIBUTES: Final = ("__qualname__", "name", "agent_name", "model", "session_id", "base_url")


def details_of(agent: Agent[Any], options: dict[str, Any]) -> str:
    """Describe the run's instructions and context."""
    context = options.get("context")
    return text_of([agent.instructions, context.context if isinstance(context, RunContextWrapper) else context])


def setup_of(agent: Agent[Any], options: dict[str, Any]) -> str:
    """Describe what else decides the run's answers."""
    config = options.get("run_config")
    fields = config if isinstance(config, dict) else getattr(config, "__dict__", {})
    provider = fields.get("model_provider")
    parts = [fields.get("model") or agent.model, provider, getattr(provider, "openai_provider", None), options.get("session")]
    parts += [agent.instructions, agent.output_type, *agent.tools, *agent.mcp_servers, *agent.handoffs]
    conversation = [options.get("conversation_id"), options.get("previous_response_id")]
    return text_of([[*map(_name_of, parts)], agent.model_settings, fields.get("model_settings"), conversation])


def _name_of(part: object) -> object:
    """Return the class of a model, a provider, a tool or a session, and whichever names and addresses it has."""
    if isinstance(part, str):
        return part
    names = [getattr(part, one, None) for one in _NAMING_ATTRIBUTES]
    return [type(part).__qualname__, *(one for one in names if isinstance(one, str)), _address_of(part)]


def _address_of(part: object) -> str:
    if isinstance(part, OpenAIProvider) and hasattr(part, "_stored_base_url"):  # It has no client until its first use.
        return str(part._stored_base_url)
    if isinstance(part, OpenAIProvider | OpenAIResponsesModel | OpenAIChatCompletionsModel):
        return str(getattr(part._client, "base_url", None))
    return ""


def text_of(value: Any, depth: int = 0) -> str:
    """Describe the plain data within a value. Reading anything else could have effects, or give its address."""
    if value is None or isinstance(value, str | int | float | Decimal | UUID | Enum):
        return repr(value)
    if isinstance(value, BaseModel) or (dataclasses.is_dataclass(value) and not isinstance(value, type)):
        names = type(value).model_fields if isinstance(value, BaseModel) else [one.name for one in dataclasses.fields(value)]
        value = {name: getattr(value, name, None) for name in names}
    if depth >= DESCRIBED_DEPTH_MAX or not isinstance(value, dict | list | tuple):
        return type(value).__name__
    parts = [one for pair in value.items() for one in pair] if isinstance(value, dict) else value
    return f"({', '.join(text_of(one, depth + 1) for one in parts)})"
