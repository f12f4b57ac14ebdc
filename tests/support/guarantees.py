"""The ids of the guarantees, as docs/reference/guarantees.md defines them."""

import re
from pathlib import Path

GUARANTEES = re.findall(r"^### (G\d+) ", (Path(__file__).parents[2] / "docs/reference/guarantees.md").read_text(), re.MULTILINE)
