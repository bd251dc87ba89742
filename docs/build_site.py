#!/usr/bin/env python3
"""Builds the manual into a searchable site in target/site. Requires mdBook 0.5.

The navigation follows docs/index.md. The build fails on an mdBook warning, a broken link, or a page that loads
resources from another host.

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
# Code blocks and spans match first, so that link-like text inside them is left alone.
LINK_PATTERN = re.compile(
    r"```.*?```|`[^`\n]*`|\[(?P<text>[^\]]*)\]\((?P<target>[^):\s]+)\)", re.DOTALL
)
BOOK_TOML = """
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


def resolve_link(page: Path, target: str) -> Path:
    """Returns the file that a link on `page` points to."""
    name = target.partition("#")[0]
    return (page.parent / name).resolve() if name else page


def site_path(file: Path) -> Path:
    """Returns a file's path in the site. Files from outside docs/ get an extension that browsers display."""
    if file.is_relative_to(DOCS):
        return file.relative_to(DOCS)
    name = "/".join(part.lstrip(".") for part in file.relative_to(ROOT).parts)
    return Path("repository", name if file.suffix == ".md" else f"{name}.txt")


def build_navigation() -> tuple[str, list[Path]]:
    """Returns the contents of mdBook's SUMMARY.md, and the pages that it lists."""
    lines = ["[The manual](index.md)\n"]
    pages = [INDEX]

    def add_page(title: str, page: Path, indent: str = "") -> None:
        if page.suffix == ".md" and page not in pages:
            lines.append(f"{indent}- [{title}]({site_path(page)})")
            pages.append(page)
            # The pages in a folder of the same name are its subpages.
            for child in sorted(page.with_suffix("").glob("*.md")):
                add_page(child.read_text().partition("\n")[0].lstrip("# "), child, indent + "  ")

    for line in INDEX.read_text().splitlines():
        if line.startswith("## "):
            lines.append(f"\n{line[1:]}\n")
        elif line.startswith("| [") and (link := LINK_PATTERN.search(line)):
            add_page(link["text"], resolve_link(INDEX, link["target"]))
    return "\n".join(lines) + "\n", pages


def copy_page(page: Path, pages: list[Path], source_dir: Path) -> None:
    """Copies a page and the files that it links to. A link to a folder becomes the folder's path."""

    def prepare_destination(file: Path) -> Path:
        (source_dir / site_path(file)).parent.mkdir(parents=True, exist_ok=True)
        return source_dir / site_path(file)

    def rewrite_link(link: re.Match[str]) -> str:
        if not link["target"] or link["target"].startswith("#"):
            return link[0]

        file = resolve_link(page, link["target"])
        if not file.exists():
            sys.exit(f"error: {page} links to {link['target']}, which does not exist")

        if file.is_dir() or (file.suffix == ".md" and file not in pages):
            if file.suffix == ".md" and file.is_relative_to(DOCS):
                sys.exit(f"error: {file} is not in the site: add it to {INDEX}")
            path = f"`{file.relative_to(ROOT)}`"
            return path if link["text"] == path else f"{link['text']} ({path} in the repository)"

        if file not in pages:
            shutil.copyfile(file, prepare_destination(file))
        anchor = "".join(link["target"].partition("#")[1:])
        return (
            f"[{link['text']}]({os.path.relpath(site_path(file), site_path(page).parent)}{anchor})"
        )

    prepare_destination(page).write_text(LINK_PATTERN.sub(rewrite_link, page.read_text()))


class Page(HTMLParser):
    """Collects the anchors, links and resource URLs of a generated HTML page."""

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


def find_site_errors(site: Path) -> list[str]:
    pages = {path: Page(path) for path in site.rglob("*.html")}
    errors = [] if any(site.glob("searchindex*.js")) else ["the site has no search index"]

    for path, page in pages.items():
        name = path.relative_to(site)
        for tag, url in page.addresses:
            parts = urlsplit(url)
            if parts.scheme or parts.netloc:
                if tag != "a":
                    errors.append(f"{name} loads {url}")
            elif tag != "base":
                file = resolve_link(path, unquote(parts.path))
                lacks_anchor = file in pages and unquote(parts.fragment) not in pages[file].anchors
                if lacks_anchor or not file.exists():
                    errors.append(f"{name} has a broken link: {url}")
    return errors


def main() -> None:
    parser = argparse.ArgumentParser(description="Builds the manual into a site with search.")
    parser.add_argument("--mdbook", default="mdbook", metavar="PROGRAM")
    arguments = parser.parse_args()
    if not shutil.which(arguments.mdbook):
        sys.exit(f"error: `{arguments.mdbook}` was not found: install mdBook 0.5, or pass --mdbook")

    # mdBook empties this folder.
    site = (ROOT / "target/site").resolve()
    summary, pages = build_navigation()
    with tempfile.TemporaryDirectory() as folder:
        book = Path(folder)
        for page in pages:
            copy_page(page, pages, book / "src")
        (book / "src/SUMMARY.md").write_text(summary)
        (book / "book.toml").write_text(BOOK_TOML)
        result = subprocess.run(
            [arguments.mdbook, "build", folder, "--dest-dir", site],
            env={**os.environ, "MDBOOK_LOG": "warn"},
            capture_output=True,
            text=True,
            check=False,
        )

    if result.returncode or result.stderr:
        sys.exit(f"error: mdBook failed or printed warnings:\n{result.stderr}")
    if errors := find_site_errors(site):
        sys.exit("\n".join(f"error: {error}" for error in errors))
    print(f"{len(pages)} pages: open {site / 'index.html'}")


if __name__ == "__main__":
    main()
