"""The author's own text: what is read from Markdown, and that it stays text in the PDF."""

from pathlib import Path
from types import ModuleType

import pytest
from pypdf import PdfReader

from manyhands.cli.main import main
from manyhands.report.renderers.own_text import AuthorText, read_own_text
from manyhands.utils.errors import UserError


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


def test_images_and_broken_tables_get_a_warning(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (file := tmp_path / "notes.md").write_text("![a plot](a.png)\n\n| a | b |\n| 1 | 2 |")
    assert read_own_text(file)[0]["spans"] == [span("a plot")]
    warned = capsys.readouterr().err
    assert "line 1: the PDF shows only the description" in warned
    assert "line 3 stays plain text" in warned


@pytest.mark.slow
def test_typst_code_stays_text_in_every_place(fake: ModuleType, tmp_path: Path) -> None:
    code = '"]#panic($x$)@a<b>//'
    places = ["# X", "X", "- X", "0. X", "> " * 11 + "X", "- " * 5 + "X", "`X`", "```typ\nX\n```", "|X|\n|-|\n|X|\n||"]
    text = "\n\n".join([*places, "#", "-", "---", "|a|\n|-|", "*" * 3000 + "a" + "*" * 3000])
    (file := tmp_path / "notes.md").write_text(text.replace("X", code))
    run = fake.write_run(tmp_path / "run")
    assert main(["report", str(run), "--text", str(file), "--figures", "time_shares", "--format", "svg"]) == 0
    printed = "".join("".join(page.extract_text().split()) for page in PdfReader(run / "report.pdf").pages)
    assert printed.count(code) == text.count("X")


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
