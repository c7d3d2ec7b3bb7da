"""Seeded random tables and lists, written in random spellings, give the values that were written."""

import json
from pathlib import Path
from random import Random
from typing import Any

import pytest

from manyhands.plugins.tabular.reading.readers import read_rows
from manyhands.plugins.tabular.reading.words import names_of
from manyhands.strategies.helpers.cohort import AvailabilityTrace
from manyhands.tasks.partition.features import read_groups
from manyhands.trainer.options.heterogeneity import FactorsFromFile
from manyhands.utils.errors import UserError

SEEDS = range(100)
NAMES = ["Anna", "Zoë", "None", "NA", "van Dyk", "O'Neil", "train"]


def saved(random: Random, file: Path, lines: list[str]) -> Path:
    ending = random.choice(["\n", "\r\n", "\r"])
    encoding = random.choice(["utf-8", "utf-8-sig", "utf-16", "cp1252"])
    file = file.with_suffix(random.choice([file.suffix, file.suffix.upper()]))
    file.write_bytes((ending.join(lines) + ending * random.randrange(3)).encode(encoding))
    return file


def table(random: Random, header: list[str], rows: list[list[Any]]) -> list[str]:
    delimiter = random.choice(",;\t|")
    mark, quote = random.choice(".,") if delimiter != "," else ".", random.choice(["", '"'])
    between, end = delimiter + random.choice(["", " "]), delimiter * random.randrange(2)
    order = random.sample(range(len(rows[0])), len(rows[0]))
    spell = random.choice([str, str.upper, str.title, " {} ".format])

    def line(cells: list[Any]) -> str:
        texts = [str(cell).replace(".", mark) if isinstance(cell, float) else cell for cell in cells]
        return between.join(f"{quote}{texts[place]}{quote}" for place in order) + end

    lines = [line(row) for row in ([list(map(spell, header))] if header else []) + rows]
    for empty in random.sample(["", "  ", delimiter * 2], random.randrange(3)):
        lines.insert(random.randrange(len(lines)), empty)
    return random.choice([[], ["Export of May" + end, ""]] if header else [[]]) + lines


@pytest.mark.slow
def test_tables(tmp_path: Path) -> None:
    for seed in SEEDS:
        random = Random(seed)
        rows = [[random.randint(-9999, 9999) / 4, random.randrange(99), random.choice(NAMES)] for _ in range(8)]
        rows[0][2] = "Anna"
        found = read_rows(saved(random, tmp_path / "a.csv", table(random, ["daily dose", "age", "site"], rows)))
        dose, age, site = (found.column("inputs", [name]) for name in ("daily_dose", "age", "site"))
        assert found.numbers([dose, age], found.decimal([dose, age]), "").tolist() == [row[:2] for row in rows], seed
        assert names_of(found.texts(site)) == [row[2] for row in rows], seed


@pytest.mark.slow
def test_traces(tmp_path: Path) -> None:
    for seed in SEEDS:
        random = Random(seed)
        rows = [[place % 3, 100 * place + random.randrange(9) / 4, 100 * place + 50] for place in range(7)]
        file = saved(
            random, tmp_path / random.choice(["a.csv", "a.txt"]), table(random, ["client", "start", "end"], rows)
        )
        trace = AvailabilityTrace.read(str(file), 0)
        assert list(map(list, zip(trace.clients, trace.starts, trace.ends, strict=True))) == sorted(rows), seed


@pytest.mark.slow
def test_groups(tmp_path: Path) -> None:
    for seed in SEEDS:
        random = Random(seed)
        names = random.choice([NAMES[:4], [3, 10, 9], [3.0, 10.0, 9.0]]) * 3
        random.shuffle(names)
        rows, header = [[name] for name in names], [random.choice(["writer", "group", "client id"])]
        if random.randrange(2):
            rows, header = [list(row) for row in enumerate(names, random.randrange(2))], ["sample", *header]
            random.shuffle(rows)
        file = saved(random, tmp_path / "a.txt", table(random, random.choice([header, []]), rows))
        assert read_groups(file, len(names)).tolist() == list(map(sorted(set(names)).index, names)), seed


def test_speeds(tmp_path: Path) -> None:
    for seed in SEEDS:
        random = Random(seed)
        factors = [random.randint(1, 999) / 8 for _ in range(4)]
        lines = json.dumps(factors, indent=random.choice([0, 2, "\t"])).splitlines()
        lines[-2] += random.choice(["", ","])
        lines = [line + random.choice(["", " // phone, 2", " /* [ */", " # Zoë"]) for line in lines]
        speeds = FactorsFromFile(str(saved(random, tmp_path / "a.json", lines)))
        assert speeds.factors(4, 0, "") == dict(enumerate(factors)), seed


@pytest.mark.parametrize(
    ("content", "groups"),
    [
        ("\ufeff1\n1\n2\n2", [0, 0, 1, 1]),
        ("b\n\na\nb\na", [1, 0, 1, 0]),
        ("0,Ben\n1,Anna\n2,Ben\n3,Anna", [1, 0, 1, 0]),
        ("a.png,Ben\nb.png,Anna\nc.png,Ben\nd.png,Anna", [1, 0, 1, 0]),
        ("Lee, Ben\nLee, Anna\nLee, Ben\nKim, Ben", [2, 1, 2, 0]),
        ("school\nb\na\nb\na", [1, 0, 1, 0]),
        ("# of May\nb\na\nb\nc", [1, 0, 1, 2]),
        ("label,Writer\n1,b\n1,a\n0,b\n0,a", [1, 0, 1, 0]),
        ("Group,writer\nb,x\na,x\nb,y\na,y", [1, 0, 1, 0]),
        (",0\n0,7\n1,5\n2,7\n3,5", [1, 0, 1, 0]),
        ("user\nadmin\nuser\nguest", [2, 0, 2, 1]),
        (f"{10**19}\n{9 * 10**18}\n7\n7", [2, 1, 0, 0]),
    ],
)
def test_lists_of_groups(content: str, groups: list[int], tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text(content, encoding="utf-8")
    assert read_groups(tmp_path / "a.txt", 4).tolist() == groups


def test_groups_in_another_order_than_their_lines_are_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "a.csv").write_text(",writer\n2,a\n0,a\n3,b\n1,b")
    assert read_groups(tmp_path / "a.csv", 4).tolist() == [0, 1, 0, 1]
    assert "column 1 decide the order" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("a\n\nb\na", "line 2 is empty"),
        ("writer\n1\n2\n1", "has 3 groups for 4"),
        ("1\n2\nNA\n1", "line 3 has no group"),
        ("0,a\n1,\n2,b\n3,a", "line 2 has no group"),
        ("0,a,x\n1,a,y\n2,b,x\n3,b,y", "line 1 has 3 cells, and it is unclear which is the group"),
        ("0,a\n1,b\n1,a\n3,b\n", "line 3: '1' does not fit"),
        ("0,a\n1,b,c\n2,a\n3,b\n", "line 2 has 3 cells, not 2"),
    ],
)
def test_ambiguous_lists_of_groups(content: str, words: str, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text(content)
    with pytest.raises(UserError, match=words):
        read_groups(tmp_path / "a.txt", 4)
