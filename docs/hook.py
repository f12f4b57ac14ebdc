"""The MkDocs hook of the manual.

It adds the Markdown files outside docs/ to the site, and replaces each `<!-- generated: NAME -->` with a reference that is
derived from the source.
"""

from __future__ import annotations

import dataclasses
import html
import inspect
import logging
import posixpath
import re
import shutil
import tempfile
from collections.abc import Iterator
from importlib.metadata import entry_points
from itertools import pairwise
from pathlib import Path
from typing import Any

import typer
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.plugins import event_priority
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

from trilogue import client
from trilogue.cli.main import app
from trilogue.cluster import launch  # noqa: F401  (Defines `NeedsRescue`, which belongs in the hierarchy of errors.)

ROOT = Path(__file__).resolve().parents[1]
PAGES_OUTSIDE_DOCS = {
    "README.md": "index.md",
    "ARCHITECTURE.md": "architecture.md",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing.md",
    "SECURITY.md": "reporting.md",
}
"""Maps paths in the repository to paths in the site."""

log = logging.getLogger("mkdocs.hooks.trilogue")  # A warning on this logger fails a strict build.
_source_copy = tempfile.TemporaryDirectory(prefix="trilogue-docs-")


@event_priority(100)
def on_config(config: MkDocsConfig) -> None:
    """Give mkdocstrings the source as one package."""
    package = Path(_source_copy.name) / "trilogue"
    for folder in ("actors", "client", "durable", "cluster", "gateway", "testing"):
        shutil.copytree(ROOT / folder, package / folder, ignore=shutil.ignore_patterns("__pycache__"), dirs_exist_ok=True)
    (package / "__init__.py").touch()
    config.plugins["mkdocstrings"].config.handlers["python"]["paths"] = [_source_copy.name]


def on_files(files: Files, config: MkDocsConfig) -> None:
    for path, uri in PAGES_OUTSIDE_DOCS.items():
        files.append(File.generated(config, uri, abs_src_path=str(ROOT / path)))


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    markdown = _with_site_links(markdown, page.file)
    return re.sub(r"<!-- generated: (\w+) -->", lambda marker: "\n".join(GENERATORS[marker[1]]()), markdown)


def _with_site_links(markdown: str, file: File) -> str:
    """Translate relative links, which are written for the repository's layout, to the site's layout."""
    folder = Path(file.abs_src_path).resolve().parent.relative_to(ROOT)

    def translated(link: re.Match[str]) -> str:
        path = posixpath.normpath(folder / link[0])
        uri = PAGES_OUTSIDE_DOCS.get(path, path.removeprefix("docs/"))
        return posixpath.relpath(uri, posixpath.dirname(file.src_uri) or ".")

    markdown = re.sub(r"\[([^\]]+)\]\(tests/[^)]+\)", r"\1", markdown)  # The pages about tests are only in the repository.
    return re.sub(r"(?<=\]\()[\w./-]+(?=[#)])", translated, markdown)


def _escaped(text: str) -> str:
    """Return plain text as one line of Markdown that is safe in a table. Code spans are kept."""
    parts = re.split(r"(`+[^`]+`+)", " ".join(text.split()))
    parts[::2] = [re.sub(r"([\\*_\[\]|])", r"\\\1", html.escape(part, quote=False)) for part in parts[::2]]
    return "".join(parts)


def _help(text: str) -> str:
    """Like `_escaped`, but format option names as code."""
    parts = re.split(r"(`[^`]+`)", text)
    parts[::2] = [re.sub(r"--[a-z][a-z-]*", r"`\g<0>`", part) for part in parts[::2]]
    return _escaped("".join(parts))


def cli() -> Iterator[str]:
    root = typer.main.get_command(app)
    for plugin in entry_points(group="trilogue.commands"):
        root.add_command(typer.main.get_group(plugin.load()), plugin.name)
    yield from _command(root, "trilogue", None)


def _command(command: Any, name: str, parent: Any) -> Iterator[str]:
    context = command.context_class(command, info_name=name, parent=parent)
    path = context.command_path
    yield f"{'###' if path.count(' ') > 1 else '##'} {path}\n"
    yield f"```text\n{' '.join([path, *command.collect_usage_pieces(context)])}\n```\n"
    yield from (f"{_help(paragraph)}\n" for paragraph in inspect.cleandoc(command.help or "").split("\n\n"))
    if records := [record for parameter in command.params if (record := parameter.get_help_record(context))]:
        yield "| Argument or option | Meaning |\n|---|---|"
        yield from (f"| `{usage}` | {_help(meaning)} |" for usage, meaning in records)
        yield ""
    for subname, subcommand in getattr(command, "commands", {}).items():
        if not subcommand.hidden:
            yield from _command(subcommand, subname, context)


def errors() -> Iterator[str]:
    hierarchy = list(_subclasses(client.TrilogueError, 0))
    yield "## Hierarchy\n"
    for depth, error in hierarchy:
        name = error.__name__
        label = f"[`{name}`](#trilogue.client.{name})" if name in client.__all__ else f"`{name}` (not exported)"
        builtins = "".join(f", also a `{base.__name__}`" for base in error.__bases__[1:])
        summary = " ".join(inspect.getdoc(error).partition("\n\n")[0].split())
        yield f"{'    ' * depth}- {label}{builtins}: {summary}"
    yield "\n## Classes\n"
    for _, error in hierarchy:
        if error.__name__ in client.__all__:
            options = "{heading_level: 3, show_bases: true, members: false, merge_init_into_class: false}"
            yield f"::: trilogue.client.{error.__name__}\n    options: {options}\n"


def _subclasses(error: type, depth: int) -> Iterator[tuple[int, type]]:
    yield depth, error
    for subclass in error.__subclasses__():
        if not subclass.__name__.startswith("_"):
            yield from _subclasses(subclass, depth + 1)


def settings() -> Iterator[str]:
    comments = {name: (section, explanation) for name, section, explanation in _field_comments(client.Limits)}
    sections: dict[str, list[str]] = {}
    for field in dataclasses.fields(client.Limits):
        section, explanation = comments[field.name]
        if not explanation:
            log.warning("Limits.%s has no explanation: add a comment on its line, or directly above it", field.name)
        default = _quantity(field.name, getattr(client.DEFAULT_LIMITS, field.name))
        sections.setdefault(section, []).append(f"| `{field.name}` | {default} | {_escaped(explanation)} |")
    for section, rows in sections.items():
        title, _, note = section.partition(": ")
        yield f"## {title}\n"
        if note:
            yield f"{note[0].upper()}{note[1:]}.\n"
        yield from ("| Field | Default | Meaning |", "|---|---|---|", *rows, "")


def _field_comments(cls: type) -> Iterator[tuple[str, str, str]]:
    """Yield the name, section and explanation of each field of `cls`.

    A comment after an empty line starts a section. Other comments explain the field on the same line or below them.
    """
    section, above = "", []
    for previous, line in pairwise(line.strip() for line in inspect.getsource(cls).splitlines()):
        code, _, comment = line.partition("# ")
        if code or not comment:
            if (name := code.partition(":")[0]) in inspect.get_annotations(cls):
                yield name, section, " ".join([*above, comment]).strip()
            above = []
        elif previous:
            above.append(comment)
        else:
            section = comment


def _quantity(name: str, value: int) -> str:
    if "bytes" in name:
        for unit, size in (("MiB", 1024 * 1024), ("KiB", 1024)):
            if value % size == 0:
                return f"{value // size}&nbsp;{unit}"
    return f"{value:,}"


GENERATORS = {"cli": cli, "errors": errors, "settings": settings}
