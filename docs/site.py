"""Pages of the documentation that are not in this folder: other files of the repository, and references from the code.

mkdocs calls the functions whose names begin with `on_`.
"""

import posixpath
import re
from collections.abc import Iterator
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

from galampi.cli import parsers
from galampi.results.evaluation import EVALUATED
from galampi.results.schema import TABLES

ROOT = Path(__file__).parents[1]
COPIED = {
    "README.md": "index.md",
    "CHANGELOG.md": "changes.md",
    "ARCHITECTURE.md": "architecture.md",
    "CONTRIBUTING.md": "contributing.md",
}
"""Repository files that are also pages, and their paths in the site."""
GENERATED = {
    "src/galampi/results/schema.py": "reference/tables.md",
}
"""Source files of generated pages. In the site, a link to such a file leads to its page."""
PLACES = COPIED | GENERATED


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pages that are not in this folder."""
    pages = {place: (ROOT / path).read_text(encoding="utf-8") for path, place in COPIED.items()}
    references = {"commands": _commands(), "tables": _tables()}
    pages |= {f"reference/{name}.md": "\n".join(lines) for name, lines in references.items()}
    for place, text in pages.items():
        files.append(File.generated(config, place, content=text))
    return files


def on_page_markdown(markdown: str, *, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Rewrite links for the site; a link to a file outside the site becomes plain text."""
    source = {place: path for path, place in COPIED.items()}.get(page.file.src_uri, f"docs/{page.file.src_uri}")

    def link(match: re.Match[str]) -> str:
        mark, words, target = match.groups()
        if re.match(r"[a-z]+:|#", target):
            return match[0]
        path, _, anchor = target.partition("#")
        repository_path = posixpath.normpath(posixpath.join(posixpath.dirname(source), path))
        place = PLACES.get(repository_path, repository_path.removeprefix("docs/"))
        file = files.get_file_from_path(place)
        if file is None or file.inclusion.is_excluded():  # type: ignore[no-untyped-call]
            return words
        relative = posixpath.relpath(place, posixpath.dirname(page.file.src_uri) or ".")
        return f"{mark}[{words}]({relative}{'#' + anchor if anchor else ''})"

    return re.sub(r"(!?)\[([^\]]*)\]\(([^)\s]+)\)", link, markdown)


def _commands() -> Iterator[str]:
    """Write the help of every command, without the settings of a job."""
    yield "# Commands\n"
    _, by_command = parsers()
    for name, parser in by_command.items():
        text = parser.format_help()
        # Settings are grouped by section at the end of the help.
        text = text.partition("\neveryday settings:")[0]
        yield f"\n## {name}\n\n```text\n{text.rstrip()}\n```"


def _tables() -> Iterator[str]:
    """Write every table and column of a run's files."""
    yield "# Tables of a run\n"
    yield "Tables of `rank-NNNN.h5`, and that of `evaluation.h5`; see [File formats](../format.md).\n"
    files = [(f"/{table.name}", table) for table in TABLES.values()] + [("evaluation.h5: /episodes", EVALUATED)]
    for name, table in files:
        yield f"\n## {name}\n\n{table.description[0].upper()}{table.description[1:]}.\n"
        yield "| column | type | unit | description |\n|---|---|---|---|"
        yield from (_row(f"`{each.name}`", each.dtype, each.units, each.description) for each in table)


def _row(*cells: str) -> str:
    """Return a row of a Markdown table."""
    return "| " + " | ".join(" ".join(cell.split()).replace("|", "\\|") for cell in cells) + " |"
