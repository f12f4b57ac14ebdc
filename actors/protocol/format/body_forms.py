"""The *form* of a body, and how an edit's form is stored. ``provenance`` decides what a form means for readers.

- A new message's form follows from its sender id. An edit leaves that id unchanged, so its form is stored separately.
- The form is a SKIP record that precedes the EDIT record in the same frame, under the sender id `FORM_SENDER_ID`. Its number
  encodes the edit's revision and form.
- An edit without that record has the form UNKNOWN.
"""

from enum import IntEnum
from typing import Final

from trilogue.actors.protocol.ids import EPOCH_NUMBERS, OUTBOX_ID_HEX_DIGITS, RELAYED, sender_id_of

FORM_SENDER_ID: Final = sender_id_of("$form", RELAYED.ljust(OUTBOX_ID_HEX_DIGITS, "0"))
_EPOCHS_PER_REVISION: Final = 8
FORM_REVISION_MAX: Final = 2**31 // _EPOCHS_PER_REVISION - 2
"""The numbers of later revisions would not fit into 63 bits, so their edits have the form UNKNOWN."""


class BodyForm(IntEnum):
    """How a body was given to the system. The values are stored, so they must never change."""

    UNKNOWN = 0  # Imported, or edited without a form. It may have been posted.
    TEXT = 1  # Imported as text.
    WRITTEN = 2  # Given as bytes by Python or the command line.
    POSTED = 3  # Posted to a gateway, or part of a batch.
    VALUE = 4  # A value that the JavaScript client has encoded.


def form_numbers(revision: int) -> range:
    """Return the numbers (n) that can record the form of the edit with this revision, indexed by form."""
    first = revision * _EPOCHS_PER_REVISION * EPOCH_NUMBERS + 1
    return range(first, first + len(BodyForm) * EPOCH_NUMBERS, EPOCH_NUMBERS)
