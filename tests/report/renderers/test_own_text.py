"""The author's own text: what is read from Markdown, and that it stays text in the PDF."""

from pathlib import Path
from types import ModuleType

import pytest
from markupsafe import escape
from pypdf import PdfReader

from manyhands.cli.main import main
from manyhands.report.renderers.formulas import FormulaDrawer
from manyhands.report.renderers.own_text import AuthorText, read_own_text
from manyhands.utils.errors import UserError

SVG = '<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9">{}</svg>'


def span(text: str, *styles: str) -> dict[str, object]:
    return {"text": text, "styles": list(styles)}


@pytest.mark.parametrize(
    ("encoding", "end"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n"), ("cp1252", "\r")]
)
def test_sections_lists_and_tables(encoding: str, end: str, tmp_path: Path) -> None:
    lines = ["##\u00a0\x1b[32mCafé\x1b[0m", "3. **`a`**[b](c)", "", "| x | y |", "|---|--:|", r"| 1 \| 2 |"]
    (file := tmp_path / "notes.md").write_bytes(end.join(lines).encode(encoding))
    item = {"kind": "paragraph", "spans": [span("a", "code", "strong"), span("b"), span(" (c)")]}
    assert read_own_text(file) == [
        {"kind": "heading", "level": 2, "spans": [span("Café")]},
        {"kind": "list", "start": 3, "items": [[item]]},
        {
            "kind": "table",
            "align": ["left", "right"],
            "header": [[span("x")], [span("y")]],
            "rows": [[[span("1 | 2")], []]],
        },
    ]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (" \n", "has no text"),
        ("PK\x03\x04", "is not a text file"),
        ("a | b\n--|--\n1 | 2 | 3", "line 3: the row has more cells than the header"),
        ("> " * 30 + "a", "line 1: lists or quotes are nested too deeply"),
    ],
)
def test_no_text_is_lost_silently(text: str, error: str, tmp_path: Path) -> None:
    (file := tmp_path / "notes.md").write_text(text)
    with pytest.raises(UserError, match=error):
        read_own_text(file)


def test_products_are_not_emphasis(tmp_path: Path) -> None:
    (file := tmp_path / "notes.md").write_text("*So* 32*32*3, a*b*c and 2**3**2")
    assert "".join(one["text"] for one in read_own_text(file)[0]["spans"]) == "So 32*32*3, a*b*c and 2**3**2"


def test_what_an_editor_hides_is_skipped(tmp_path: Path) -> None:
    lines = [
        "---",
        "tags:",
        "  - lab",
        "---",
        "a<!-- 1 -->b",
        "<!-- 2",
        "",
        "# 3 -->",
        "`<!-- c -->`",
        "",
        "    <!-- d -->",
    ]
    (file := tmp_path / "notes.md").write_text("\n".join([*lines, "", "---", "e: f", "", "---"]))
    blocks = read_own_text(file)
    texts = ["".join(part.get("text", "") for part in block.get("spans", [block])) for block in blocks]
    assert texts == ["ab", "<!-- c -->", "<!-- d -->", "", "e: f", ""]


@pytest.mark.slow
def test_each_spelling_of_an_image_gives_its_number(tmp_path: Path) -> None:
    (tmp_path / "my plot.svg").write_text(SVG.format(""))
    (file := tmp_path / "notes.md").write_text("![[my plot.svg|300]]\n\n[](./my%20plot.svg)")
    image, reference = read_own_text(file)
    assert (image["exhibits"][0]["label"], reference["spans"]) == ("Figure 1", [span("Figure\u00a01")])


def test_a_broken_table_gets_a_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (file := tmp_path / "notes.md").write_text("A plot\n\n| a | b |\n| 1 | 2 |")
    read_own_text(file)
    assert "line 3 stays plain text" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "formulas"),
    [
        ("It costs $5 and $10, or $5-$10, or 5 $ and 10 $", []),
        (r"$HOME/$USER for $5 ($x$)", ["x"]),
        (
            "\\newcommand{\\w}{v}\n$$\\w \\tag{2} \\label{a}$$\nin \\eqref{a}",
            [r"\w \tag{2} \label{a}", r"\eqref{a}"],
        ),
        (r"`$x$`, \$y\$, $5 and `$HOME`, \[1\] Smith", []),
        (r"$3 buys 2$\times$ or $\times$2", [r"\times", r"\times"]),
        (r"$a*b*c$, \(x_1 + x_2\), $ \eta $ and $2^n$", ["a*b*c", "x_1 + x_2", r"\eta", "2^n"]),
        ("So\n$$\na\n=\nb\n+ c\n$$\nand $$d$$, as", ["a\n=\nb\n+ c", "d"]),
        ("$$a$$ or $$b$$\n\n\\[ c \\]\n\n```math\nd\n```", ["a", "b", "c", "d"]),
    ],
)
@pytest.mark.slow
def test_which_dollars_are_formulas(text, formulas, tmp_path):
    (file := tmp_path / "notes.md").write_text(text)
    parts = [part for block in read_own_text(file) for part in block.get("spans", [block])]
    assert [part["text"] for part in parts if "formula" in part] == formulas


@pytest.mark.slow
@pytest.mark.parametrize(
    ("latex", "glyphs"),
    [
        (r"\sum_{i=1}^n \frac{a}{b}", 7),
        (r"\begin{aligned} a &= b \\ c &= d \end{aligned}", 6),
        (r"\begin{split} a &= b \end{split} \tag{1}", 6),
        (r"\begin{cases} 1 & \text{if $x$} \\ 0 & \textbf{no} \end{cases}", 10),
        (r"\begin{pmatrix} a & b \\ c & d \end{pmatrix}", 6),
        (r"\mathbb{E} \mathcal{L} \operatorname{sgn} \left\| x \right\|", 8),
        (r"\newcommand{\R}{xy} \R", 2),
        ("50% x", 4),
        (r"\sum_{\substack{i \\ j}} x", 4),
        (r"\DeclareMathOperator*{\best}{top} \best_x", 6),
        (r"w \log x", 5),
    ],
)
def test_a_formula_has_all_its_glyphs(latex, glyphs):
    """A space is a glyph too, and so is the invisible end of cases."""
    svg = FormulaDrawer().draw(latex, "", is_display=True)["svg"].decode()
    assert svg.count("<use") == glyphs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "error"),
    [
        (r"$\frca{a}{b}$", r"the formula is wrong. Unknown command .\\frca"),
        (r"$\frac{a}{b$", "the formula is wrong"),
        (r"$\input{notes.md}$", "the formula is wrong"),
        (r"$\href{javascript:alert(1)}{a}$", "the formula is wrong"),
        (r"$\text{名}$", "formulas cannot show 名"),
        ("![](gone.png)", ".*gone.png is missing"),
        ("![](notes.md)", ".*notes.md is no PNG, JPEG or SVG"),
        ("![](cut.png)", ".*cut.png is damaged"),
        ("![](linking.svg)", ".*linking.svg is damaged, or needs another file"),
        ("![](https://example.org/a.png)", "an image must be a file"),
        ("# ![](table:a)", "table:a cannot stand in a heading"),
        (r"$\eqref{later}$", r"\\eqref needs the \\label of an earlier equation"),
        ("![[gone.png|300]]", ".*gone.png is missing"),
        ("[](a.png)", "a.png has no number"),
        ("[](figure:a)", "figure:a has no number"),
        ("![](table:a) ![](table:a)", "table:a is placed twice"),
    ],
)
def test_a_mistake_gets_its_line(text, error, tmp_path):
    (tmp_path / "cut.png").write_bytes(b"\x89PNG\r\n")
    (other := tmp_path / "other.svg").write_text(SVG.format(""))
    (tmp_path / "linking.svg").write_text(SVG.format(f'<image width="9" height="9" href="{other.as_posix()}"/>'))
    (file := tmp_path / "notes.md").write_text(f"# Title\n\nA line\n{text}", encoding="utf-8")
    with pytest.raises(UserError, match=f"notes.md, line 4: {error}"):
        read_own_text(file)


@pytest.mark.slow
def test_typst_code_stays_text_in_every_place(fake: ModuleType, tmp_path: Path) -> None:
    code = '"]#panic(x)@a<b>//'
    places = ["# X", "X", "- X", "0. X", "> " * 11 + "X", "- " * 5 + "X", "`X`", "```typ\nX\n```", "|X|\n|-|\n|X|\n||"]
    text = "\n\n".join([*places, "#", "-", "---", "|a|\n|-|", "*" * 3000 + "a" + "*" * 3000])
    (file := tmp_path / "notes.md").write_text(text.replace("X", code))
    run = fake.write_run(tmp_path / "run")
    assert main(["report", str(run), "--text", str(file), "--figures", "time_shares", "--format", "svg"]) == 0
    printed = "".join("".join(page.extract_text().split()) for page in PdfReader(run / "report.pdf").pages)
    assert printed.count(code) == text.count("X")
    page = (run / "report.html").read_text(encoding="utf-8")
    assert page.count(str(escape(code))) == text.count("X")


@pytest.mark.parametrize(
    ("headings", "given", "title", "before"),
    [
        (["# Lab 2", "## Abstract", "## Method", "## 3. Discussion", "## Thanks"], "", "Lab 2", ["Abstract", "Method"]),
        (["# Lab 2", "## Abstract"], "Lab 2", "Lab 2", ["Abstract"]),
        (["# Notes", "## Abstract"], "Lab 2", "Lab 2", ["Notes", "Abstract"]),
        (["# Abstract", "## Aim"], "", "", ["Abstract", "Aim"]),
        (["# Abstract", "# Our results", "## Time", "# Outlook"], "", "", ["Abstract", "Our results", "Time"]),
        (["## Conclusion"], "", "", []),
    ],
)
def test_the_results_have_their_place_in_the_text(headings, given, title, before, tmp_path):
    (file := tmp_path / "notes.md").write_text("\n\n".join(headings))
    outline = AuthorText.of(read_own_text(file), given)
    assert outline.title == title
    assert [block["spans"][0]["text"] for block in outline.before] == before
    assert len(outline.before + outline.after) == len(headings) - (headings[0] == "# Lab 2")
