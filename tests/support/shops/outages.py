"""An outside service with outages, for tests whose orders run `scenarios`. A test file takes `new_world` as its fixture."""

import pytest

broken: set[str] = set()
effects: list[str] = []
scenarios = []


@pytest.fixture(autouse=True)
def new_world():
    broken.clear()
    effects.clear()


def serve(what: str) -> None:
    if what in broken:
        raise ConnectionError(what)
    effects.append(what)
