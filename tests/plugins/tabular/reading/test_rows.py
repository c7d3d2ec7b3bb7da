"""CSV and JSON Lines files give the same rows, however a program or a spreadsheet has written them."""

import gzip
import tracemalloc
from pathlib import Path

import pyarrow as pa
import pytest

from manyhands.plugins.tabular.reading.readers import read_rows
from manyhands.plugins.tabular.reading.rows import Rows, names_in
from manyhands.plugins.tabular.reading.words import names_of
from manyhands.utils.errors import UserError
from manyhands.utils.limits import FILE_SIZE

PLAIN = "dose,cost,site\n0.5,1200.25,Zürich\n-2,30,east\n1.5,7,east\n"
JSON = """{"dose": 0.5, "cost": 1200.25, "site": "Zürich"}

{"cost": "30", "dose": -2, "site": "east"}
{"dose": 15e-1, "cost": 7, "site": "east"}"""


def rows(folder: Path, content: str | bytes, suffix: str = ".csv") -> Rows:
    file = folder / f"data{suffix}"
    file.write_bytes(content.encode() if isinstance(content, str) else content)
    return read_rows(file)


SAME = {
    "plain": PLAIN,
    "Windows": PLAIN.replace("\n", "\r\n").encode("utf-8-sig"),
    "old Mac": PLAIN.replace("\n", "\r"),
    "UTF-16 with tabs": PLAIN.replace(",", "\t").encode("utf-16"),
    "Windows-1252": PLAIN.encode("cp1252"),
    "German": "dose;cost;site\n0,5;1.200,25;Zürich\n−2;30;east\n1,5;7;east\n",
    "thousands": PLAIN.replace("1200.25", '"1,200.25"'),
    "hint for Excel": "sep=|\n" + PLAIN.replace(",", "|"),
    "title": "Study of 2024,,\n\n" + PLAIN,
    "title with a comma": "Exported on May 3, 2024\n" + PLAIN,
    "title in two cells": "Author:,Anna,\nDate:,May,\n" + PLAIN,
    "numbered columns": ",1,2\n" + PLAIN,
    "titles of groups": ",bill,\n" + PLAIN,
    "a column twice": "dose,cost,dose,site\n0.5,1200.25,0.5,Zürich\n-2,30,-2,east\n1.5,7,1.5,east\n",
    "spaces and capitals": PLAIN.replace(",", " , ").replace("dose", "Dose"),
    "empty rows and columns": PLAIN.replace("\n", ",,\n,,,,\n"),
    "index of pandas": ",dose,cost,site\n0,0.5,1200.25,Zürich\n1,-2,30,east\n2,1.5,7,east\n",
    "two files joined": PLAIN.replace("-2", "dose,cost,site\n-2"),
    "totals": PLAIN + "Total,1237.25,\n",
    "wide digits": PLAIN.replace("0.5", "０．５"),
    "JSON": JSON,
    "JSON with comments and commas": "// of May\n" + JSON.replace("}", ",}, // checked"),
}


@pytest.mark.parametrize("form", SAME)
def test_all_forms_give_the_same_rows(form: str, tmp_path: Path) -> None:
    found = rows(tmp_path, SAME[form], ".jsonl" if "JSON" in form else ".csv")
    dose, cost, site = found.columns
    assert found.column("inputs", ["dose"]) == dose
    assert found.numbers([dose, cost], found.decimal([dose, cost]), "").tolist() == [[0.5, 1200.25], [-2, 30], [1.5, 7]]
    assert names_of(found.texts(site)) == ["Zürich", "east", "east"]


def test_the_names_can_be_a_comment_as_numpy_writes_it(tmp_path: Path) -> None:
    assert rows(tmp_path, "# of May\n# a,b\n1,2\n3,4\n").texts("a") == ["1", "3"]


def test_texts_are_kept_as_they_are(tmp_path: Path) -> None:
    found = rows(tmp_path, 'text\n"a, ""b""\nc"\nNA\nx; y\n' + "z" * 200_000)
    assert found.texts("text") == ['a, "b"\nc', "NA", "x; y", "z" * 200_000]
    assert list(found.lines) == [2, 4, 5, 6]
    assert rows(tmp_path, 'text\tlabel\n"Hi," she said\t1\n', ".tsv").texts("text") == ['"Hi," she said']


def test_a_number_that_can_be_read_in_two_ways_needs_an_option(tmp_path: Path) -> None:
    found = rows(tmp_path, "a;b\n1;2\n3;1,234\n")
    with pytest.raises(UserError, match=r"line 3: '1,234' in 'b' can be 1234 or 1\.234: add the option decimal="):
        found.decimal(["a", "b"])
    assert [found.numbers(["b"], decimal, "")[1, 0] for decimal in ("point", "comma")] == [1234, 1.234]


@pytest.mark.slow
def test_a_small_file_that_unpacks_beyond_the_limit_takes_no_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(vars(FILE_SIZE), "most", 200)
    megabyte = gzip.compress(b"1,2\n" * 250_000)
    tracemalloc.start()
    try:
        with pytest.raises(UserError, match="MB when unpacked, but the limit is 200 MB"):
            rows(tmp_path, megabyte * 210, ".csv.gz")
        assert tracemalloc.get_traced_memory()[1] < 50 * 10**6
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".gz", ".zst"])
def test_a_file_that_grows_much_within_the_limit_is_read_whole(suffix: str, tmp_path: Path) -> None:
    text = b"text,label\n" + (b"a" * 1000 + b",1\n") * 20_000 + b"last,0\n"
    found = rows(tmp_path, pa.compress(text, "gzip" if suffix == ".gz" else "zstd", asbytes=True), f".csv{suffix}")
    assert found.texts("label") == ["1"] * 20_000 + ["0"]


def test_names_are_numbers_if_all_are() -> None:
    assert names_of(["10", " 9", "1.0", "2.000000e+00", "", "NA"]) == [10, 9, 1, 2, None, None]
    assert names_of(["mild", "none", "1", ""]) == ["mild", "none", "1", None]
    assert names_of(["0420", "420.0", "420", "NA"]) == ["0420", "420", "420", None]


def test_different_columns_with_one_name_are_numbered(tmp_path: Path) -> None:
    found = rows(tmp_path, "a,a,a.1\n1,2,3\n")
    assert {name: found.texts(name) for name in found.columns} == {"a": ["1"], "a.2": ["2"], "a.1": ["3"]}


@pytest.mark.parametrize(
    ("usual", "odd", "words"),
    [("benign", "Benign.", "does not count as 'benign'"), ("1", "#REF!", "most others"), ("cat", "cta", "only this")],
)
def test_names_that_look_like_mistakes_are_reported(
    usual: str, odd: str, words: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    names_in([rows(tmp_path, "\n".join(["label", *[usual] * 20, odd]))], "targets", "label")
    said = " ".join(capsys.readouterr().err.split())
    assert f"line 22: '{odd}'" in said
    assert words in said


@pytest.mark.parametrize(
    ("content", "suffix", "words"),
    [
        ("", ".csv", "has no rows"),
        ("a,b\n", ".csv", "has no rows"),
        (b"PK\x03\x04\x00\x00", ".csv", "not a text file"),
        ("1,2.5\n3,4\n", ".csv", "begins with numbers, but it must have the names"),
        ("a,b\n1,2\n1,2,3\n1,2\n", ".csv", "line 3 has 3 cells, but there are 2 columns"),
        ("a,b\n1,2\n3,4\n5", ".csv", "line 4 has 1 cell"),
        ('a,b\n1,"2\n3,4\n', ".csv", "line 2: a quote is not closed"),
        ("a,b\n1,2\n$3,4\n", ".csv", r"line 3: '\$3' in 'a' is not a number"),
        ("a,b\ninf,2\n", ".csv", "line 2: 'inf' in 'a' is not a number"),
        ('{"a": 1}\n{"a": \n', ".jsonl", "line 2 is not JSON"),
        ('{"a": 1, "a": 2}', ".jsonl", "line 1 has 'a' twice"),
        ("[1]", ".jsonl", "line 1 is not a JSON object"),
        ('{"a": [1]}', ".jsonl", "line 1: 'a' must be a text or a number"),
    ],
)
def test_errors_name_the_line(content: str | bytes, suffix: str, words: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=words):
        rows(tmp_path, content, suffix).numbers(["a"], "point", "")
