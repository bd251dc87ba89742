#!/usr/bin/env python3
"""Builds the manual into a site with search, in target/site. Needs mdBook 0.5.

The navigation is that of docs/index.md. Fails on a warning of mdBook, a broken link, or a page that loads from another host.

Usage: python3 docs/build_site.py [--mdbook PROGRAM]
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
INDEX = DOCS / "index.md"
# Code comes first, so that what only looks like a link inside it is left alone.
LINK = re.compile(r"```.*?```|`[^`\n]*`|\[(?P<text>[^\]]*)\]\((?P<target>[^):\s]+)\)", re.DOTALL)
SETTINGS = """
[book]
title = "Cohort"

[build]
create-missing = false
use-default-preprocessors = false

[output.html]
no-section-label = true
smart-punctuation = false
fold.enable = true
print.enable = false
playground.runnable = false
"""


def linked(page: Path, target: str) -> Path:
    """The file that a link on a page leads to."""
    name = target.partition("#")[0]
    return (page.parent / name).resolve() if name else page


def place(file: Path) -> Path:
    """Where a file is in the site. Files from outside docs/ get an ending that browsers show."""
    if file.is_relative_to(DOCS):
        return file.relative_to(DOCS)
    name = "/".join(part.lstrip(".") for part in file.relative_to(ROOT).parts)
    return Path("repository", name if file.suffix == ".md" else f"{name}.txt")


def navigation() -> tuple[str, list[Path]]:
    """mdBook's SUMMARY.md, and the pages in it."""
    lines, pages = ["[The manual](index.md)\n"], [INDEX]

    def add(title: str, page: Path, indent: str = "") -> None:
        if page.suffix == ".md" and page not in pages:
            lines.append(f"{indent}- [{title}]({place(page)})")
            pages.append(page)
            # The pages in a folder of the same name are its subpages.
            for child in sorted(page.with_suffix("").glob("*.md")):
                add(child.read_text().partition("\n")[0].lstrip("# "), child, indent + "  ")

    for line in INDEX.read_text().splitlines():
        if line.startswith("## "):
            lines.append(f"\n{line[1:]}\n")
        elif line.startswith("| [") and (link := LINK.search(line)):
            add(link["text"], linked(INDEX, link["target"]))
    return "\n".join(lines) + "\n", pages


def copy_page(page: Path, pages: list[Path], sources: Path) -> None:
    """Copies a page and the files that it links to. A link to a folder becomes the folder's path."""

    def make_room(file: Path) -> Path:
        (sources / place(file)).parent.mkdir(parents=True, exist_ok=True)
        return sources / place(file)

    def relink(link: re.Match[str]) -> str:
        if not link["target"] or link["target"].startswith("#"):
            return link[0]
        file = linked(page, link["target"])
        if not file.exists():
            sys.exit(f"error: {page} links to {link['target']}, which does not exist")
        if file.is_dir() or (file.suffix == ".md" and file not in pages):
            if file.suffix == ".md" and file.is_relative_to(DOCS):
                sys.exit(f"error: {file} is not in the site: add it to {INDEX}")
            path = f"`{file.relative_to(ROOT)}`"
            return path if link["text"] == path else f"{link['text']} ({path} in the repository)"
        if file not in pages:
            shutil.copyfile(file, make_room(file))
        anchor = "".join(link["target"].partition("#")[1:])
        return f"[{link['text']}]({os.path.relpath(place(file), place(page).parent)}{anchor})"

    make_room(page).write_text(LINK.sub(relink, page.read_text()))


class Page(HTMLParser):
    """The anchors of a built page, its links, and what it loads."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors = {""}
        self.addresses: list[tuple[str, str]] = []
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            elif value and name in ("href", "src"):
                self.addresses.append((tag, value))


def faults(site: Path) -> list[str]:
    pages = {path: Page(path) for path in site.rglob("*.html")}
    found = [] if any(site.glob("searchindex*.js")) else ["the site has no index for its search"]
    for path, page in pages.items():
        name = path.relative_to(site)
        for tag, address in page.addresses:
            parts = urlsplit(address)
            if parts.scheme or parts.netloc:
                if tag != "a":
                    found.append(f"{name} loads {address}")
            elif tag != "base":
                file = linked(path, unquote(parts.path))
                lacks_anchor = file in pages and unquote(parts.fragment) not in pages[file].anchors
                if lacks_anchor or not file.exists():
                    found.append(f"{name} has a broken link: {address}")
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description="Builds the manual into a site with search.")
    parser.add_argument("--mdbook", default="mdbook", metavar="PROGRAM")
    arguments = parser.parse_args()
    if not shutil.which(arguments.mdbook):
        sys.exit(f"error: `{arguments.mdbook}` was not found: install mdBook 0.5, or give --mdbook")
    # mdBook empties this folder.
    site = (ROOT / "target/site").resolve()
    summary, pages = navigation()
    with tempfile.TemporaryDirectory() as folder:
        book = Path(folder)
        for page in pages:
            copy_page(page, pages, book / "src")
        (book / "src/SUMMARY.md").write_text(summary)
        (book / "book.toml").write_text(SETTINGS)
        built = subprocess.run(
            [arguments.mdbook, "build", folder, "--dest-dir", site],
            env={**os.environ, "MDBOOK_LOG": "warn"},
            capture_output=True,
            text=True,
            check=False,
        )
    if built.returncode or built.stderr:
        sys.exit(f"error: mdBook has failed or warned:\n{built.stderr}")
    if found := faults(site):
        sys.exit("\n".join(f"error: {fault}" for fault in found))
    print(f"{len(pages)} pages: open {site / 'index.html'}")


if __name__ == "__main__":
    main()
