"""Find the manual's examples by their text, so that a test does not depend on the page that holds one."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]


def blocks(language):
    pattern = rf"^```{language}(?: .*?)?\n((?s:.*?))^```"
    return [block for page in PAGES for block in re.findall(pattern, page.read_text(), re.MULTILINE)]


def block_with(*texts, language="python"):
    """Return the only block of the manual that contains all of `texts`."""
    found = [block for block in blocks(language) if all(text in block for text in texts)]
    assert len(found) == 1, f"{len(found)} blocks of the manual contain {texts}"
    return found[0]
