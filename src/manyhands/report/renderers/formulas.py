"""Draws the author's LaTeX as SVG, which the page and the PDF both show.

math-core reads a formula strictly and gives MathML, and ziamath draws that. Neither reads files or runs code.
"""

import html
import re
import unicodedata
from xml.etree import ElementTree

from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError

SIZE, MARGIN = 20, 0.5
"""of the font and around a drawing, in its units"""
_AS_PEOPLE_WRITE = {
    r"(\\(?:begin|end))\{split\}": r"\1{aligned}",
    r"\\mbox\b": r"\\text",
    r"(\\text\{[^{}$]*)\$([^$]+)\$": r"\1}\2\\text{",
    r"\\DeclareMathOperator(\*?)(\{\\\w+\})(\{(?:[^{}]|\{[^{}]*\})*\})": r"\\newcommand\2{\\operatorname\1\3}",
    r"\\newcommand(\{\\\w+\})": r"\\providecommand\1{}\\renewcommand\1",  # math-core has its own \R and \N
    r"(?<!\\)%": r"\\%",  # as a comment, it would hide the rest of the line
}
"""patterns that math-core does not read as they are meant, and their replacements"""
_MACROS = {"substack": r"\begin{subarray}{c}#1\end{subarray}"}
_HTML_ENTITY = re.compile(r"&(?!lt;|gt;|amp;|quot;)\w+;")
_VARIANTS = {"b": "bold", "i": "italic", "code": "monospace"}
_BESIDE = {"munder": "msub", "munderover": "msubsup"}
_VARIATION_SELECTORS = re.compile("[\ufe00\ufe01]")


class FormulaDrawer:
    """Draws the formulas of one text, which share their macros and the numbers of their equations."""

    def __init__(self) -> None:
        from math_core import LatexToMathML

        self._parser = LatexToMathML(
            macros=_MACROS, fancy_error=False, global_group=True, allow_unreliable_rendering=True
        )

    def draw(self, latex: str, where: str, *, is_display: bool) -> Json | None:
        """Return the ``svg`` with its ``width``, ``height`` and ``depth`` below the baseline, in ems.

        Returns None if it only defines macros. Raises UserError, which begins with ``where``, if it is wrong.
        """
        from math_core import LatexError
        from ziamath.zmath import Math

        source = unicodedata.normalize("NFC", latex)
        for pattern, replacement in _AS_PEOPLE_WRITE.items():
            source = re.sub(pattern, replacement, source)
        if is_display and not re.search(r"\\begin\{(align|gather|equation|multline)\*?\}|\\renewcommand", source):
            source = f"\\begin{{gather*}}{source}\n\\end{{gather*}}"  # which allows several lines and \tag
        try:
            mathml = self._parser.convert_with_global_state(source, displaystyle=is_display)
        except LatexError as error:
            raise UserError(f"{where}: the formula is wrong. {str(error).partition(': ')[2]}") from None
        tree = _for_ziamath(mathml)
        characters = "".join(tree.itertext())
        if ">(??)</a>" in mathml:
            raise UserError(f"{where}: \\eqref needs the \\label of an earlier equation that has a number")
        if not characters.strip():
            return None
        try:
            formula = Math(tree, size=SIZE, margin=MARGIN)
            svg = formula.svgxml()
        except ValueError, LookupError, AssertionError, AttributeError, TypeError, RecursionError:
            raise UserError(f"{where}: the formula cannot be drawn; write it in a simpler way") from None
        if missing := [one for one in characters if one.isalnum() and not formula.font.glyphindex(one)]:
            raise UserError(f"{where}: formulas cannot show {missing[0]}; write it outside of the formula")
        _, top, width, height = (float(number) / SIZE for number in svg.attrib["viewBox"].split())
        return {"svg": ElementTree.tostring(svg), "width": width, "height": height, "depth": top + height}


def _for_ziamath(mathml: str) -> ElementTree.Element:
    """Turn what math-core says to browsers, with CSS and HTML, into the attributes of MathML."""
    mathml = _HTML_ENTITY.sub(lambda entity: html.unescape(entity[0]), mathml)  # \log x has one, XML does not
    tree = ElementTree.fromstring(_VARIATION_SELECTORS.sub("", mathml))
    tree.attrib.setdefault("display", "inline")
    for limits in tree.iter() if tree.get("display") == "inline" else ():
        if limits.tag in _BESIDE and (limits[0].text in tuple("∑∏⋃⋂") or limits[0].get("movablelimits") == "true"):
            limits.tag = _BESIDE[limits.tag]
    for cell in tree.iter("mtd"):
        if side := re.search(r"text-align: (\w+)", cell.get("style", "")):
            cell.set("columnalign", side[1])
    for table in tree.iter("mtable"):
        is_equations = table.get("displaystyle") == "true"
        table.attrib |= {"columnspacing": "0em" if is_equations else "0.9em", "rowspacing": "0.5em"}
    for number in tree.findall(".//mtable[@style]/mtr/mtd[last()]"):
        number.insert(0, ElementTree.Element("mspace", width="2em" if len(number) else "0em"))
    for text in list(tree.iter("mtext")):
        if styles := [_VARIANTS[part.tag] for part in text.iter() if part.tag in _VARIANTS]:
            text.set("mathvariant", "-".join(sorted(styles)))
        text.text, text[:] = "".join(text.itertext()), []
    return tree
