"""Sphinx's configuration of the site. `tools/docs` builds and serves it; docs/decisions.md has the reasons."""

import sys
from pathlib import Path

import laila

sys.path.insert(0, str(Path(__file__).parent / "site"))

project = "laila"
release = laila.__version__
extensions = ["myst_parser", "generated"]
source_suffix = {".md": "markdown"}
exclude_patterns = ["site", "examples/*/**"]

nitpicky = True  # a link without a target is a warning, and tools/docs makes warnings errors
nitpick_ignore_regex = [("py:.*", ".*")]  # signatures also name types of other packages
myst_heading_anchors = 4  # the same anchors as on a repository's page
highlight_language = "text"
smartquotes = False  # else `--flag` in a heading becomes a dash
add_module_names = True
toc_object_entries_show_parents = "hide"
python_maximum_signature_line_length = 90

html_theme = "furo"
html_title = "laila"
html_static_path = ["site/static"]
html_css_files = ["site.css"]
html_favicon = "site/static/icon.svg"
html_copy_source = False
html_show_copyright = False
html_theme_options = {
    "light_css_variables": {"color-brand-primary": "#0b6e56", "color-brand-content": "#0b6e56"},
    "dark_css_variables": {"color-brand-primary": "#5fd4b0", "color-brand-content": "#5fd4b0"},
}
