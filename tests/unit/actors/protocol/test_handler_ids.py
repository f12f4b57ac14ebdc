"""A token with restricted rights cannot impersonate a handler."""

import pytest

from trilogue.client import Rights

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("outbox_id", "is_refused"), [(f"{7:032x}", True), ("0" * 32, False), ("e90c" + "0" * 28, False)])
def test_a_restricted_token_may_use_the_name_of_a_handler_but_not_its_sender_id(outbox_id, is_refused):
    rights = Rights("service", write=["*"], senders=["*"])
    assert bool(rights.run_refusal(["s", f"@bank/Account/bob/{outbox_id}", 1, [0], [b""]])) == is_refused


def test_a_restricted_token_may_not_write_under_the_id_of_an_outbox():
    assert "the id of an outbox" in Rights("ann", write=["*"]).run_refusal(["s", f"ann/{'5f' * 16}", 1, [0], [b""]])
