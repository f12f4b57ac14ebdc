"""`python -m stored_states store` prints the bytes of some states as JSON, and `check FILE` loads those in such a file.

Each state has a validator that must not run twice. The program also runs on released code. The files in
`tests/compat/stored_states` hold its output, so never change a value or rename a class.
"""

import json
import sys
from dataclasses import dataclass, field
from decimal import Decimal
from importlib import import_module
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, BaseModel, field_serializer, model_validator

import golden_values
from trilogue import client


class Account(BaseModel):
    cents: int = 0
    fee: Annotated[Decimal, AfterValidator(lambda fee: fee + 1)] = Decimal(0)
    owner: str | None = None

    @model_validator(mode="before")
    @classmethod
    def from_euros(cls, data):
        return {**data, "cents": data.get("cents", 0) * 100}


class Tagged(BaseModel):
    tags: list[str] = []
    address: golden_values.Address = golden_values.Address()

    @field_serializer("tags")
    def in_order(self, tags):
        return sorted(tags)


@dataclass
class Bank:
    accounts: dict[str, list[Account]] = field(default_factory=dict)
    anything: object = None


STATES = {
    "model": Account(cents=5, fee=2),
    "nested": Bank({"ann": [Account(cents=1), Account(owner=None)]}, Account(cents=2)),
    "unset fields": golden_values.Address(city="Århus"),
    "serializer": Tagged(address=golden_values.Address(floor=1)),
    "declared": golden_values.DECLARED,
    "undeclared": golden_values.UNDECLARED,
}


def codec_of(state):
    folders, package = ("durable", "client/durable", "client/handlers"), Path(client.__file__).parents[1]
    [home] = [folder for folder in folders if (package / folder / "states.py").exists()]
    return import_module(f"trilogue.{home.replace('/', '.')}.states").StateCodec(type(state))


def differing(stored):
    """Return the names of the stored states that do not load as they were."""
    return [name for name, text in stored.items() if codec_of(STATES[name]).load(bytes.fromhex(text)) != STATES[name]]


def main(command, *paths):
    if command == "store":
        print(json.dumps({name: codec_of(state).save(state)[0].hex() for name, state in STATES.items()}, indent=1))
    elif names := [(path, name) for path in paths for name in differing(json.loads(Path(path).read_text()))]:
        sys.exit(f"these states differ: {names}")


if __name__ == "__main__":
    import_module("stored_states").main(*sys.argv[1:])  # The stored names of the classes must not begin with `__main__`.
