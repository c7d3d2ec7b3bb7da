"""The report as one HTML page that works offline."""

from base64 import b64encode
from contextlib import suppress
from dataclasses import replace
from functools import cache
from importlib import import_module
from importlib.metadata import version
from itertools import chain
from typing import TYPE_CHECKING

from platformdirs import user_cache_path

from manyhands.report import numbers
from manyhands.report.cells import Label
from manyhands.report.charts.figure import THEME
from manyhands.report.document import Document, Play, Priority, Section
from manyhands.report.files import write_file
from manyhands.report.renderers.own_text import AuthorText
from manyhands.report.renderers.spreadsheet import csv_address
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from jinja2 import Environment


def render_page(document: Document, pdf: str = "", text: AuthorText | None = None) -> str:
    """The HTML, with the charts and the scripts that draw them. It links to the file ``pdf`` in its folder."""
    from markupsafe import Markup

    document = document.down_to(Priority.DETAIL)
    figures = chain(document.figures, *(text.parts.values() if text else ()))
    charts = {figure.key: figure.chart.spec for figure in figures}
    page = _templates().get_template("page.html.j2")
    return page.render(
        document=document,
        text=text,
        pdf=pdf,
        has_details=any(section.style == "details" for section in document.find(Section)),
        can_play=any(play.names for play in document.find(Play)),
        specifications={"theme": THEME, "charts": charts},
        renderer=Markup(renderer()),
    )


def preload() -> None:
    """Load what a report needs apart from its runs, which takes half a second, and on a new machine two more."""
    import_module("scipy.special")  # for intervals
    for name in ("page.html.j2", "parts.html.j2", "play.html.j2"):
        _templates().get_template(name)
    renderer()


@cache
def _templates() -> "Environment":
    """One for all pages, because it keeps the templates that it has compiled."""
    from jinja2 import Environment, PackageLoader, StrictUndefined

    environment = Environment(
        loader=PackageLoader("manyhands.report.renderers"), autoescape=True, undefined=StrictUndefined, trim_blocks=True
    )
    environment.policies["json.dumps_kwargs"] = {"allow_nan": False, "separators": (",", ":")}
    environment.filters["whole"] = numbers.whole
    environment.filters["base64"] = lambda content: b64encode(content).decode()
    environment.filters["csv"] = csv_address
    environment.filters["label"] = Label.of
    environment.filters["kind"] = lambda block: type(block).__name__
    environment.filters["below_headline"] = lambda section: replace(section, blocks=section.blocks[1:])
    return environment


def renderer() -> str:
    """The scripts that draw the charts: Vega, Vega-Lite and vega-embed.

    Bundling them takes two seconds. The bundle is therefore kept in the user's cache, for each version of vl-convert.
    """
    from vl_convert import javascript_bundle

    kept = user_cache_path("manyhands") / f"vega-embed-{version('vl-convert-python')}.js"
    try:
        return kept.read_text(encoding="utf-8")
    except OSError, ValueError:
        bundle: str = javascript_bundle("window.vegaEmbed = vegaEmbed;")
    with suppress(UserError):  # without a cache, pages only take longer
        write_file(kept, bundle)
    return bundle
