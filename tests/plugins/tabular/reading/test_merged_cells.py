"""Workbooks in the format OpenDocument, whose merged cells we find ourselves."""

from zipfile import ZipFile

import pytest

from manyhands.plugins.tabular.reading.readers import read_table

KIND = "application/vnd.oasis.opendocument.spreadsheet"
SPACES = " ".join(
    f'xmlns:{name}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"'
    for name in ("office", "table", "text", "manifest")
)
EMPTY, COVERED = "<table:table-cell/>", "<table:covered-table-cell/>"


def counts(numbers):
    return " ".join(f'table:number-{name.replace("_", "-")}="{count}"' for name, count in numbers.items())


def cell(text, **numbers):
    return f'<table:table-cell office:value-type="string" {counts(numbers)}><text:p>{text}</text:p></table:table-cell>'


def row(*cells, **numbers):
    return f"<table:table-row {counts(numbers)}>{''.join(cells)}</table:table-row>"


def read(file, **sheets):
    tables = "".join(f'<table:table table:name="{name}">{"".join(rows)}</table:table>' for name, rows in sheets.items())
    body = f"<office:body><office:spreadsheet>{tables}</office:spreadsheet></office:body>"
    with ZipFile(file, "w") as archive:
        archive.writestr("mimetype", KIND)
        archive.writestr("META-INF/manifest.xml", f"<manifest:manifest {SPACES}/>")
        archive.writestr("content.xml", f"<office:document-content {SPACES}>{body}</office:document-content>")
    return {name: cells.to_pylist() for name, cells in read_table(file, header=True).columns.items()}


@pytest.mark.parametrize("name", ["visits.ods", "renamed.xlsx"])
def test_a_plain_sheet(name, tmp_path):
    rows = [row(cell("ward"), cell("label")), row(cell("süd"), cell("ill")), row(cell("east"), cell("well"))]
    assert read(tmp_path / name, visits=rows) == {"ward": ["süd", "east"], "label": ["ill", "well"]}


def test_a_merged_cell_has_its_value_in_each_row_of_its_own_sheet(tmp_path):
    notes = [row(EMPTY, rows_repeated=3), row(EMPTY, cell("note", rows_spanned=5))]
    visits = [
        row(EMPTY, rows_repeated=2),
        row(EMPTY, cell("before"), cell("after"), cell("ward")),
        row(EMPTY, cell("ill", columns_repeated=2), cell("east", rows_spanned=3, columns_spanned=1)),
        row(EMPTY, cell("well", columns_repeated=2), COVERED, rows_repeated=2),
        row(EMPTY, cell("ill"), cell("well"), cell("west", rows_spanned=2)),
        row(EMPTY, cell("well"), cell("ill"), COVERED),
    ]
    assert read(tmp_path / "visits.ods", notes=notes, visits=visits) == {
        "before": ["ill", "well", "well", "ill", "well"],
        "after": ["ill", "well", "well", "well", "ill"],
        "ward": ["east", "east", "east", "west", "west"],
    }


def test_a_span_ends_at_the_next_value_but_not_at_one_that_it_hides(tmp_path):
    """The spans of pandas are too long, and have no width. LibreOffice can keep the values of covered cells."""
    hidden = cell("old").replace("table:table-cell", "table:covered-table-cell")
    wards = [cell("a", rows_spanned=4, columns_spanned=0), EMPTY, cell("b", rows_spanned=6, columns_spanned=0), EMPTY]
    wards += [cell("c"), EMPTY, cell("d", rows_spanned=2), hidden]
    rows = [row(cell("ward"), cell("label")), *(row(ward, cell("ill")) for ward in wards)]
    assert read(tmp_path / "visits.ods", visits=rows)["ward"] == ["a", "a", "b", "b", "c", None, "d", "d"]
