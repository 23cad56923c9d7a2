"""Sphinx's configuration for ``make docs``: the repository's Markdown, unchanged, as a site with search.

Model: the source directory is the repository's root, so relative links work as they do in a checkout. The navigation is
read from docs/README.md: each heading is a section, with the pages that are linked below it.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import TYPE_CHECKING

from docutils import nodes
from sphinx import addnodes

if TYPE_CHECKING:
    from sphinx.application import Sphinx

project = html_title = "ShadowQ"
extensions = ["myst_parser"]
root_doc = "README"
include_patterns = [
    "*.md",
    *(f"{top}/**.md" for top in ("benchmarks", "client", "deploy", "docs", "terraform", "tools")),
]
exclude_patterns = [".*", "**/.*", "**/node_modules", "benchmarks/results", "build"]
myst_heading_anchors = 6
smartquotes = False  # they would turn --option into a dash
highlight_language = "none"
suppress_warnings = ["misc.highlighting_failure"]  # examples have placeholders
html_theme = "furo"
html_show_copyright = html_copy_source = html_use_index = False
html_extra_path = ["index.html"]

CONTENTS = "docs/README"


def sections(contents: str, pages: set[str]) -> dict[str, list[str]]:
    """Each page once, under the heading where it is first linked. Pages without a link come last."""
    found = {"": [CONTENTS]}
    left, section = pages - {root_doc, CONTENTS}, ""
    for heading, link in re.findall(r"^##+ (.+)$|\]\(([^)#]+)\.md[)#]", contents, re.MULTILINE):
        section = heading or section
        if (page := posixpath.normpath(f"docs/{link}")) in left:
            left.remove(page)
            found.setdefault(section, []).append(page)
    return found | ({"More": sorted(left)} if left else {})


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    if page == root_doc:
        contents = Path(app.srcdir, f"{CONTENTS}.md").read_text("utf-8")
        for heading, pages in sections(contents, app.env.found_docs).items():
            caption = [f':caption: "{heading}"'] if heading else []
            source[0] += "\n".join(["", "```{toctree}", ":hidden:", *caption, "", *pages, "```", ""])


def unlink_directories(app: Sphinx, tree: nodes.document) -> None:
    """A site has no directory listings. Links to other files, such as source code, become downloads."""
    here = Path(app.srcdir, app.env.docname).parent
    for link in list(tree.findall(addnodes.pending_xref)):
        if link["refdomain"] != "doc" and (here / link["reftarget"]).is_dir():
            link.replace_self(link.children)


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_navigation)
    app.connect("doctree-read", unlink_directories)
