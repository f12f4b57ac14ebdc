"""The MkDocs hook of the manual.

It adds the Markdown files outside docs/ to the site, and a page for each file in examples/.
"""

import posixpath
import re
import shutil
import tempfile
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.plugins import event_priority
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
PAGES_OUTSIDE_DOCS = {
    "README.md": "overview.md",
    "ARCHITECTURE.md": "architecture.md",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing.md",
    "SECURITY.md": "reporting.md",
}
"""Maps paths in the repository to paths in the site."""

LANGUAGES = {".py": "python", ".html": "html", ".js": "javascript", ".mjs": "javascript"}
EXAMPLES = {path.relative_to(ROOT).as_posix() for path in ROOT.glob("examples/**/*") if path.suffix in LANGUAGES}
_source_copy = tempfile.TemporaryDirectory(prefix="trilogue-docs-")


@event_priority(100)
def on_config(config: MkDocsConfig) -> None:
    """Give mkdocstrings the source as one package."""
    package = Path(_source_copy.name) / "trilogue"
    for folder in ("wire", "actors", "values", "client", "durable", "cluster", "data_tools", "gateway", "testing"):
        shutil.copytree(ROOT / folder, package / folder, ignore=shutil.ignore_patterns("__pycache__"), dirs_exist_ok=True)
    (package / "__init__.py").touch()
    config.plugins["mkdocstrings"].config.handlers["python"]["paths"] = [_source_copy.name]


def on_files(files: Files, config: MkDocsConfig) -> None:
    for path, uri in PAGES_OUTSIDE_DOCS.items():
        files.append(File.generated(config, uri, abs_src_path=str(ROOT / path)))
    for path in sorted(EXAMPLES):
        listing = f"# `{path}`\n\n````{LANGUAGES[Path(path).suffix]}\n{(ROOT / path).read_text()}````\n"
        files.append(File.generated(config, f"{path}.md", content=listing, inclusion=InclusionLevel.NOT_IN_NAV))


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    return markdown if page.file.abs_src_path is None else _with_site_links(markdown, page.file)


def _with_site_links(markdown: str, file: File) -> str:
    """Translate relative links, which are written for the repository's layout, to the site's layout."""
    folder = Path(file.abs_src_path).resolve().parent.relative_to(ROOT)

    def translated(link: re.Match[str]) -> str:
        path = posixpath.normpath(folder / link[0])
        uri = f"{path}.md" if path in EXAMPLES else PAGES_OUTSIDE_DOCS.get(path, path.removeprefix("docs/"))
        return posixpath.relpath(uri, posixpath.dirname(file.src_uri) or ".")

    markdown = re.sub(r"\[([^\]]+)\]\(tests/[^)]+\)", r"\1", markdown)  # The pages about tests are only in the repository.
    return re.sub(r"(?<=\]\()[\w./-]+(?=[#)])", translated, markdown)
