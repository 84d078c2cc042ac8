"""Sphinx's configuration. `tools/docs` builds and serves the site.

Sphinx with MyST builds the site. MyST reads CommonMark, as a repository's page does, so a page looks the same in both
places. MkDocs and Zensical read another dialect of Markdown. The theme Furo loads no font or script from another host.
"""

import atexit
import gc
import sys
from pathlib import Path

import laila

sys.path.insert(0, str(Path(__file__).parent / "site"))
# A build creates millions of objects that stay. Each collection visits them, also the one at the exit.
gc.disable()
atexit.register(gc.freeze)

project = "laila"
release = laila.__version__
extensions = ["myst_parser", "generated"]
root_doc = "README"
source_suffix = {".md": "markdown"}
exclude_patterns = ["site", "examples/*/**", "evidence/README.md"]

nitpicky = True  # a link without a target is a warning, and tools/docs makes warnings errors
myst_heading_anchors = 4  # the same anchors as on a repository's page
highlight_language = "text"
smartquotes = False  # else `--flag` in a heading becomes a dash

html_theme = "furo"
html_title = "laila"
html_static_path = ["site/static"]
html_css_files = ["site.css"]
html_favicon = "site/static/icon.svg"
html_copy_source = False
html_show_copyright = False
_COLOURED = ("brand-primary", "brand-content", "brand-visited")
html_theme_options = {
    f"{scheme}_css_variables": {f"color-{name}": colour for name in _COLOURED}
    for scheme, colour in (("light", "#0b6e56"), ("dark", "#5fd4b0"))
}
