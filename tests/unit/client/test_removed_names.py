"""A removed attribute of a client names its replacement."""

import pytest

from trilogue import Client, SyncClient

pytestmark = pytest.mark.parametrize("kind", [Client, SyncClient])


@pytest.mark.parametrize(("name", "step"), [("badges", "unread_counts"), ("unread", "unread_counts"), ("conflicts", "flush")])
def test_the_error_names_the_step(kind, name, step):
    with pytest.raises(AttributeError, match=f"{kind.__name__}.{name} is removed: call `{step}"):
        getattr(kind(), name)


def test_a_misspelt_name_gets_the_usual_error(kind):
    with pytest.raises(AttributeError, match="object has no attribute 'sned'"):
        kind().sned("kitchen", b"")
