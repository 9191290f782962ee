"""Links, settings and source files that the manual names, as a checkout shows it."""

import json
import re
from pathlib import Path

import pytest

from galampi.job import setting_fields

ROOT = Path(__file__).parents[2]
PATTERNS = ("*.md", "docs/**/*.md", "docs/*.ipynb", "benchmarks/**/*.md", "experiments/**/*.md")
PAGES = sorted(str(path.relative_to(ROOT)) for pattern in PATTERNS for path in ROOT.glob(pattern))


def read_prose(page: Path) -> str:
    """Return the Markdown of a page or notebook, without code blocks."""
    text = page.read_text(encoding="utf-8")
    if page.suffix == ".ipynb":
        cells = json.loads(text)["cells"]
        text = "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "markdown")
    return re.sub(r"```.*?```", "", text, flags=re.S)


def find_anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, by GitHub's rule."""
    headings = re.findall(r"^#+ (.+)", read_prose(page), re.M)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("name", PAGES)
def test_links_lead_to_files_and_headings(name: str) -> None:
    page, dead = ROOT / name, []
    for link in re.findall(r"\]\((?![a-z]+:)([^)\s]+)\)", read_prose(page)):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in find_anchors(target)):
            dead.append(link)
    assert not dead


@pytest.mark.parametrize("name", PAGES)
def test_named_settings_exist(name: str) -> None:
    keys = dict(setting_fields()).keys()
    sections = "|".join({key.partition(".")[0] for key in keys if "." in key})
    named = re.findall(rf"(?:`|--)((?:{sections})\.(?!h5|py)\w+)[` ]", (ROOT / name).read_text(encoding="utf-8"))
    assert not set(named) - keys


def test_source_files_of_the_architecture_exist() -> None:
    named = re.findall(r"\b\w+/[\w/]+\.py", (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8"))
    assert named
    assert not [path for path in named if not (ROOT / path).exists() and not (ROOT / "src/galampi" / path).exists()]
