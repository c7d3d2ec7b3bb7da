"""A table as CSV, Markdown or LaTeX. Its texts stay text in each."""

import re
from collections.abc import Callable, Sequence

from manyhands.report.cells import Cell
from manyhands.report.document import Table
from manyhands.utils.config.json_files import Json
from manyhands.utils.files.csv_text import csv_text


def rows_to_csv(rows: Sequence[Json]) -> str:
    """A column for each name that has a value in some row."""
    names = list(dict.fromkeys(name for row in rows for name in row))
    header = [name for name in names if any(row.get(name) is not None for row in rows)]
    return _csv(header, [[row.get(name) for name in header] for row in rows])


def to_csv(table: Table) -> str:
    """The numbers for programs if the table has them, otherwise the cells."""
    return _csv(*(table.plain or (table.header, table.rows)))


def _csv(header: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    return csv_text([header, *([_plain(cell) if isinstance(cell, str) else cell for cell in row] for row in rows)])


def to_markdown(table: Table) -> str:
    """A table in GitHub's Markdown, with its title above and its explanation below."""
    lines = [table.header, ["---", *["---:"] * (len(table.header) - 1)], *table.rows]
    cells = [[cell if place == 1 else _markdown_cell(cell) for cell in line] for place, line in enumerate(lines)]
    drawn = "\n".join(f"| {' | '.join(line)} |" for line in cells)
    return f"**{_markdown(table.title)}**\n\n{drawn}\n\n{_markdown(table.explanation)}\n"


def to_latex(table: Table) -> str:
    """A table environment for ``\\usepackage{booktabs}``."""
    lines = list(map(_latex_row, (table.header, *table.rows)))
    columns = "l" + "r" * (len(table.header) - 1)
    body = "\n".join([r"\toprule", lines[0], r"\midrule", *lines[1:], r"\bottomrule"])
    return (
        "\\begin{table}\n\\centering\n"
        f"\\caption{{{_latex(table.title)}}}\n\\begin{{tabular}}{{{columns}}}\n{body}\n\\end{{tabular}}\n\\end{{table}}\n"
    )


WRITERS: dict[str, Callable[[Table], str]] = {"csv": to_csv, "md": to_markdown, "tex": to_latex}


def _plain(text: str) -> str:
    return " ".join(text.replace("\u00a0", " ").split())


def _markdown(text: str) -> str:
    """Escape a text for Markdown, so that no column, HTML or link can start in it."""
    for mark in "\\`*_[]|$~":
        text = text.replace(mark, f"\\{mark}")
    return re.sub(r"\s+", " ", text).replace("&", "&amp;").replace("<", "&lt;")


_LATEX = {
    "\\": r"\textbackslash{}", "{": r"\{", "}": r"\}", "$": r"\$", "&": r"\&", "#": r"\#", "%": r"\%", "_": r"\_",
    "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "<": r"\textless{}", ">": r"\textgreater{}",
    "±": r"$\pm$", "×": r"$\times$", "−": "$-$", "·": r"$\cdot$", "–": "--", "µ": r"$\mu$", "≥": r"$\ge$",
    "≤": r"$\le$", "≈": r"$\approx$", "→": r"$\to$", "∞": r"$\infty$", "√": r"$\surd$", "⁻": "$^-$",
    "ₙ": "$_n$", "ᵢ": "$_i$", "†": r"$^\dagger$", "|": r"\textbar{}", "\u00a0": "~",
}  # fmt: skip
_GREEK = r"""
    \alpha \beta \gamma \delta \varepsilon \zeta \eta \theta \iota \kappa \lambda \mu \nu \xi o \pi \rho \varsigma
    \sigma \tau \upsilon \varphi \chi \psi \omega \epsilon \vartheta \phi
    A B \Gamma \Delta E Z H \Theta I K \Lambda M N \Xi O \Pi P \Sigma T \Upsilon \Phi X \Psi \Omega
"""
_LATEX |= {
    letter: f"${command}$"
    for letter, command in zip("αβγδεζηθικλμνξοπρςστυφχψωϵϑϕΑΒΓΔΕΖΗΘΙΚΛΜΝΞΟΠΡΣΤΥΦΧΨΩ", _GREEK.split(), strict=True)
}
_LATEX |= {lowered: f"$_{digit}$" for digit, lowered in enumerate("₀₁₂₃₄₅₆₇₈₉")}
_LATEX |= {raised: f"$^{digit}$" for digit, raised in enumerate("⁰¹²³⁴⁵⁶⁷⁸⁹")}


def _latex_row(cells: Sequence[str]) -> str:
    """A [ or * at the beginning would be an option of the command before it, so it gets braces."""
    return re.sub(r"^ *([\[*])", r"{\1}", " & ".join(map(_latex_cell, cells))) + r" \\"


def _latex(text: str) -> str:
    return "".join(_LATEX.get(character, character) for character in " ".join(text.split(" ")).replace("\n", " "))


def _markdown_cell(text: str) -> str:
    cell = Cell.of(text)
    written = cell.escaped(_markdown, lambda formula: formula.replace("|", "\\|").replace("<", "\\lt ")).strip()
    return f"**{written}**" if cell.is_best else written


def _latex_cell(text: str) -> str:
    cell = Cell.of(text)
    written = cell.escaped(_latex)
    return f"\\textbf{{{written}}}" if cell.is_best else written
