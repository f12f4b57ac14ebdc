"""Writes the tables between the markers of the pages, and the plots beside them."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from figures.runs import ROOT, Results
from figures.tables import BLOCKS

PAGES = ("README.md", "docs/benchmarks.md")
MARKED = re.compile(r"(<!--figures:([\w-]+)-->\n).*?(<!--/figures-->)", re.DOTALL)


def filled(page: str, blocks: Mapping[str, str]) -> str:
    """Return the page with the text between each pair of markers replaced. Raises `KeyError` for an unknown marker."""
    return MARKED.sub(lambda found: f"{found[1]}\n{blocks[found[2]]}\n\n{found[3]}", page)


def write_pages(results: Results, target: Path) -> None:
    """Write the pages and their pictures under `target`, and all blocks into `blocks.md` beside the results."""
    blocks = {name: "\n\n".join(block(results)) for name, block in BLOCKS.items()}
    pages = {name: filled((ROOT / name).read_text(), blocks) for name in PAGES}
    (results.folder / "blocks.md").write_text("".join(f"## {name}\n\n{text}\n\n" for name, text in blocks.items()))
    pictures = target / "docs" / "pictures"
    pictures.mkdir(parents=True, exist_ok=True)
    drawing = [ROOT / "docs/pictures/peers.py", results.path("peers"), results.path("calls"), pictures / "peers.png"]
    subprocess.run([sys.executable, *drawing], check=True)
    for name, run in results.runs.items():
        if run.has_plot:
            shutil.copy(results.path(name, ".png"), pictures)
    for name, page in pages.items():
        (target / name).write_text(page)
        print(f"wrote {target / name}")
