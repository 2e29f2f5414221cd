#!/usr/bin/env python3
"""Builds the manual with mdBook, and checks the links of the result.

usage: book.py OUTPUT_DIR

The pages are written to be read in the repository, so they link to files outside docs/ and to README.md files.
mdBook can follow neither. This script therefore gives mdBook a copy of the pages with rewritten links:

| a link to                          | leads to                                                        |
|------------------------------------|-----------------------------------------------------------------|
| a page that docs/SUMMARY.md lists  | its chapter, even if the page is outside docs/                  |
| docs/SUMMARY.md itself             | mdBook's table of contents                                      |
| another file in docs/ (an image)   | a copy of the file                                              |
| any other file or directory        | a plain page under repository/ with its text or its entries     |

The book is self-contained, and can be opened from the disk. MDBOOK names the mdBook executable.
"""

import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

REPOSITORY = Path(__file__).resolve().parent.parent
DOCS = REPOSITORY / "docs"
SUMMARY = DOCS / "SUMMARY.md"

# The default preprocessors would expand `{{#…}}` in the pages, and smart punctuation would turn `--flag` into a dash.
SETTINGS = """\
[book]
title = "Rutile"
language = "en"

[build]
create-missing = false
use-default-preprocessors = false

[output.html]
smart-punctuation = false
no-section-label = true
additional-css = ["book.css"]
fold = { enable = true, level = 0 }
print = { enable = false }

[output.html.search]
use-boolean-and = true
# The changelog mentions every feature, and would come before the page that describes it.
chapter = { "repository/CHANGELOG.md" = { enable = false } }
"""

# The tables of the references need more than mdBook's default width.
STYLE = """\
:root { --content-max-width: 960px; }
table { margin-inline: 0; }
table td, table thead th { padding: 3px 10px; text-align: start; vertical-align: top; }
"""

SOURCE_PAGE = """\
<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta name="color-scheme" content="light dark">
<title>{name}</title>
<h1>{name}</h1>
<pre>{text}</pre>
</html>
"""

# Fenced blocks and code spans match too, so that what looks like a link inside them is left alone.
CODE_OR_LINK = re.compile(r"^ *```.*?^ *```$|`[^`]+`|\]\((?P<target>[^)\s]+)", re.MULTILINE | re.DOTALL)


def chapter_path(page: Path) -> Path:
    """Returns the path of a Markdown page in the book's source."""
    if not page.is_relative_to(DOCS):
        return "repository" / page.relative_to(REPOSITORY)
    path = page.relative_to(DOCS)
    return path.with_name("index.md") if path.name == "README.md" else path


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


class Source:
    """The copy of the manual that mdBook reads."""

    def __init__(self, directory: Path):
        self.directory = directory
        links = (match["target"] for match in CODE_OR_LINK.finditer(SUMMARY.read_text()))
        self.pages = {SUMMARY} | {(DOCS / link).resolve() for link in links if link}

    def add_page(self, page: Path) -> None:
        """Copies a page with rewritten links, and adds the files that it links to."""
        path = chapter_path(page)

        def rewrite(match: re.Match) -> str:
            link = urlsplit(match["target"] or "")
            if link.scheme or not link.path:
                return match[0]
            target = (page.parent / link.path).resolve()
            if not target.exists():
                return match[0]  # `broken_links` reports it, together with all others.
            if target == SUMMARY:
                destination = Path("toc.html")
            elif target in self.pages:
                destination = chapter_path(target)
            else:
                destination = self.add_file(target)
            return "](" + link._replace(path=os.path.relpath(destination, path.parent)).geturl()

        write(self.directory / path, CODE_OR_LINK.sub(rewrite, page.read_text()))

    def add_file(self, file: Path) -> Path:
        """Adds a file or directory that is not a chapter, and returns its path in the book."""
        if file.is_relative_to(DOCS) and file.is_file():
            path = file.relative_to(DOCS)
            (self.directory / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, self.directory / path)
            return path
        if file.is_dir():
            text = "\n".join(sorted(entry.name + ("/" if entry.is_dir() else "") for entry in file.iterdir()))
        else:
            text = file.read_text(errors="replace")
        name = str(file.relative_to(REPOSITORY))
        # mdBook would take `.md` in the middle of a link for the extension of a chapter.
        path = Path("repository", name.replace(".", "_") + ".html")
        write(self.directory / path, SOURCE_PAGE.format(name=html.escape(name), text=html.escape(text)))
        return path


class BuiltPage(HTMLParser):
    """The anchors and the links of an HTML file."""

    def __init__(self, path: Path):
        super().__init__()
        self.anchors = set()
        self.links = []
        self.feed(path.read_text())

    def handle_starttag(self, tag, attrs):
        for name, value in attrs:
            if name == "id":
                self.anchors.add(value)
            elif name in ("href", "src") and tag != "base":
                self.links.append(value)


def broken_links(book: Path) -> list[str]:
    """Lists the links of a built book whose file or anchor is missing."""
    pages = {path: BuiltPage(path) for path in sorted(book.rglob("*.html"))}
    broken = []
    for path, page in pages.items():
        for text in page.links:
            link = urlsplit(text)
            if link.scheme:
                continue
            target = (path.parent / unquote(link.path)).resolve() if link.path else path
            if not target.is_relative_to(book) or not target.is_file():
                broken.append(f"{path.relative_to(book)}: {text}: no such file")
            elif link.fragment and target in pages and unquote(link.fragment) not in pages[target].anchors:
                broken.append(f"{path.relative_to(book)}: {text}: no such heading")
    return broken


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    book = Path(sys.argv[1]).resolve()
    # mdBook empties the directory.
    if book.is_dir() and any(book.iterdir()) and not (book / "toc.html").exists():
        sys.exit(f"{book} holds something other than a book. Name a new directory.")
    mdbook = shutil.which(os.environ.get("MDBOOK", "mdbook"))
    if not mdbook:
        sys.exit("mdBook is missing. Run `make setup-dist`, or set MDBOOK to its executable.")

    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        write(root / "book.toml", SETTINGS)
        write(root / "book.css", STYLE)
        source = Source(root / "src")
        for page in sorted(source.pages):
            if not page.is_file():
                sys.exit(f"docs/SUMMARY.md lists {os.path.relpath(page, REPOSITORY)}, which does not exist.")
            source.add_page(page)
        # mdBook only warns of text that it drops, such as `<name>` outside a code span. Any output is a failure.
        built = subprocess.run(
            [mdbook, "build", "--dest-dir", book, root],
            env=os.environ | {"MDBOOK_LOG": "warn"},
            stderr=subprocess.PIPE,
            text=True,
        )
    if built.returncode != 0 or built.stderr:
        sys.exit(f"mdBook reports:\n{built.stderr}")
    if broken := broken_links(book):
        sys.exit("broken links in the book:\n" + "\n".join(broken))
    print(f"The manual is at {book / 'index.html'}")


if __name__ == "__main__":
    main()
