"""What processes say to each other. Each message is declared once, with its types, its reply and its right.

``messages`` explains a declaration, and the modules `to_*` hold those for each kind of receiver. Other packages write
`wire.History`, and their prose calls it HISTORY.
"""
# ruff: noqa: F403

from trilogue.wire.batches import *
from trilogue.wire.blocks import *
from trilogue.wire.messages import *
from trilogue.wire.pattern_pages import *
from trilogue.wire.to_clients import *
from trilogue.wire.to_session_actors import *
from trilogue.wire.to_stores import *
from trilogue.wire.to_supervisors import *
