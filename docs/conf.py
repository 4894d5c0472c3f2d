"""Sphinx configuration for the manual's site, which `make docs` builds.

The pages are plain Markdown that also reads well on GitHub, so they contain no Sphinx directives. The source directory
is the repository's root, which lets one relative link, such as `../README.md`, work in both places. The hooks below
supply what Sphinx needs beyond that. Search runs in the browser, and the site loads nothing from other hosts.
"""

import re
from pathlib import Path

from docutils import nodes
from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx

UNLISTED_PAGES = [
    "dspark/checkpoints/*/README.md",
    "dspark/native/step/README.md",
    "spark/dspark_spark/ui/*/README.md",
    "tests/COMPARISONS.md",
    "tests/benchmarks/RESULTS.md",
]
"""The pages that the manual links to, but that have no entry in the sidebar."""

project = "dspark"
extensions = ["myst_parser"]
root_doc = "docs/index"
include_patterns = ["docs/**.md", "README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "proto/SPEC.md"]
include_patterns += ["tests/README.md", "tests/TOOLS.md", "tests/reports/*.md", *UNLISTED_PAGES]
exclude_patterns = [".*", "build"]

myst_heading_anchors = 6
smartquotes = False  # It would turn the two hyphens of an option into a dash.
highlight_language = "text"
suppress_warnings = ["misc.highlighting_failure"]  # Some JSON examples abbreviate with "...".

html_theme = "furo"
html_title = "dspark"
html_copy_source = False
html_show_copyright = False
html_use_index = False


def add_sidebar(app: Sphinx, page: str, source: list[str]) -> None:
    """Build the sidebar from the index page: a group for each section, and an entry for each page that it links to."""
    if page != root_doc:
        return
    for section in source[0].split("\n## ")[1:]:
        caption = section.splitlines()[0]
        entries = "\n".join(re.findall(r"\]\(([\w./-]+\.md)\)", section))
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{entries}\n```\n"


def unlink_folders(app: Sphinx, page: str, source: list[str]) -> None:
    """Turn each link to an existing folder into plain text, because only GitHub has a page for a folder."""
    page_folder = Path(app.srcdir, page).parent
    for text, path in re.findall(r"\[([^]]+)\]\(([\w./-]+/)\)", source[0]):
        if (page_folder / path).is_dir():
            source[0] = source[0].replace(f"[{text}]({path})", text)


def register_html_anchors(app: Sphinx, document: nodes.document) -> None:
    """Let links point to an `<a id="...">`, as in the glossary. MyST knows only the anchors of headings."""
    anchors = app.env.metadata[app.env.docname].setdefault("myst_slugs", {})
    for html in document.findall(nodes.raw):
        for anchor in re.findall(r'<a id="([\w-]+)">', html.astext()):
            anchors[anchor] = (html.line, anchor, anchor)


def allow_unlisted_page(app: Sphinx, document: nodes.document) -> None:
    """Exempt `UNLISTED_PAGES` from the check that every page is in the sidebar."""
    path = Path(f"{app.env.docname}.md")
    if any(path.match(pattern) for pattern in UNLISTED_PAGES):
        app.env.metadata[app.env.docname]["orphan"] = True


def write_front_page(app: Sphinx, error: Exception | None) -> None:
    """Redirect the site's root to the manual's index."""
    if error is None:
        redirect = f'<!doctype html><meta http-equiv="refresh" content="0; url={root_doc}.html">\n'
        Path(app.outdir, "index.html").write_text(redirect, "utf-8")


def setup(app: Sphinx) -> None:
    """Register the hooks, and the kinds of code block that are shown as plain text."""
    app.add_lexer("layers", TextLexer)
    app.add_lexer("mermaid", TextLexer)
    app.connect("source-read", add_sidebar)
    app.connect("source-read", unlink_folders)
    app.connect("doctree-read", register_html_anchors)
    app.connect("doctree-read", allow_unlisted_page)
    app.connect("build-finished", write_front_page)
