"""Writes the tables between the markers of the pages, and the plots beside them."""

import re
import shutil
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from figures.runs import ROOT, NoResult, Results
from figures.tables import BLOCKS

PAGES = ("README.md", "docs/reference/benchmarks.md", "docs/operate/benchmarking.md")
MARKED = re.compile(r"(<!--figures:([\w-]+)-->\n).*?(<!--/figures-->)", re.DOTALL)


def filled(page: str, blocks: Mapping[str, str]) -> str:
    """Return the page with these blocks between their markers. The text between other markers stays."""

    def replacement(found: re.Match[str]) -> str:
        return f"{found[1]}\n{blocks[found[2]]}\n\n{found[3]}" if found[2] in blocks else found[0]

    return MARKED.sub(replacement, page)


def measured_blocks(results: Results) -> dict[str, str]:
    """Return the text of each block whose runs all have a verified result."""
    blocks = {}
    for name, block in BLOCKS.items():
        with suppress(NoResult):
            blocks[name] = "\n\n".join(block(results))
    return blocks


def write_pages(results: Results, target: Path) -> None:
    """Write the pages and their pictures under `target`, and the new blocks into `blocks.md` beside the results.

    A block or a picture stays as it is if one of its runs has no verified result.
    """
    blocks = measured_blocks(results)
    pages = {name: filled((ROOT / name).read_text(), blocks) for name in PAGES}
    (results.folder / "blocks.md").write_text("".join(f"## {name}\n\n{text}\n\n" for name, text in blocks.items()))
    pictures = target / "docs" / "pictures"
    pictures.mkdir(parents=True, exist_ok=True)
    for name, run in results.runs.items():
        if run.has_plot and results.has(name):
            shutil.copy(results.path(name, ".png"), pictures)
    for name, page in pages.items():
        (target / name).parent.mkdir(exist_ok=True)
        (target / name).write_text(page)
        print(f"wrote {target / name}")
    if len(blocks) < len(BLOCKS):
        print(f"Some runs have no result, so only these blocks were rewritten: {', '.join(blocks) or 'none'}")
        print("Check that the block `setup`, which names the release and the machine, is true of them too.")
