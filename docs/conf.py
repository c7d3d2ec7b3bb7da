"""The documentation site: ``sphinx-build -W docs site``.

Sphinx reads the pages that ``site_pages.py`` writes into the build's folder, not those in ``docs/``.
"""

import sys
from pathlib import Path

from sphinx.application import Sphinx
from sphinx.config import Config

sys.path.insert(0, str(Path(__file__).parent))

from site_pages import Site

from manyhands import __version__

project = "manyhands"
release = __version__
copyright = "the manyhands authors"

extensions = ["myst_parser", "sphinx_copybutton"]

myst_heading_anchors = 4
myst_enable_extensions = ["attrs_block"]  # for the class of blocks that wrap
smartquotes = False  # two hyphens are an option

html_theme = "furo"
pygments_dark_style = "github-dark"
html_title = "manyhands"
html_static_path = ["static"]
html_css_files = ["style.css"]
html_favicon = "static/mark.svg"
html_copy_source = False
html_theme_options = {"sidebar_hide_name": False, "light_logo": "mark.svg", "dark_logo": "mark.svg"}
html_show_sphinx = False
html_show_copyright = False
html_use_index = False
html_domain_indices = False
copybutton_exclude = ".linenos, .gp, .go"


def write_pages(app: Sphinx, config: Config) -> None:
    app.srcdir = app.doctreedir / "pages"
    Site().write(Path(app.srcdir))


def setup(app: Sphinx) -> None:
    app.connect("config-inited", write_pages)
