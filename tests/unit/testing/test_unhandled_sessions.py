"""Messages without a handler never reach a test's workers, so nothing may wait for that."""

import pytest

from trilogue import App
from trilogue.actors.protocol.delivery.feeds import Feeds
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock


def test_settling_does_not_wait_for_the_feed_to_pass_messages_that_have_no_handler(monkeypatch):
    monkeypatch.setattr(Feeds, "tick", lambda *_: [])  # No request for the feed times out.
    app, handled = App("shop"), []
    app.on("order/*")(lambda message, ctx: handled.append(message.session))
    with TestSystem(app) as system:
        for k in range(8):
            system.client.send(f"order/{k}", b"")
            system.client.send(f"chat/{k}", b"")
            system.settle()
            assert handled[k:] == [f"order/{k}"]
