"""Text, JSON and Python files give the same result however they were saved, or a message with the line."""

import json
from math import inf, nan
from pathlib import Path
from typing import NotRequired, TypedDict

import pytest

from manyhands.cli.main import main
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.plugins.tabular.reading.readers import read_rows
from manyhands.runs.folder import RunFolder
from manyhands.strategies.helpers.cohort import AvailabilityTrace
from manyhands.tasks.partition.features import read_groups
from manyhands.utils.bounds import Count, Finite, Positive, Share
from manyhands.utils.config.json_files import check_field, parse_json, read_json
from manyhands.utils.errors import UserError
from manyhands.utils.files.text_files import read_text
from manyhands.utils.limits import FILE_SIZE
from manyhands.utils.user_code.own_files import run_file


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
def test_encodings_and_line_endings(encoding: str, tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes("Zoë\r\n5 €\rend\n".encode(encoding))
    warnings: list[str] = []
    assert read_text(tmp_path / "a", warn=warnings.extend) == "Zoë\n5 €\nend\n"
    assert len(warnings) == (encoding == "cp1252")


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("Zoë\nRené\n".encode() + "José".encode("cp1252"), "line 3 is not UTF-8"),
        (b"a\nb\n\x81", "line 3 is not UTF-8"),
        (b"one\ntwo\0", "line 2 has a zero byte"),
        (b"PK\x03\x04", "a workbook"),
        (b"{\\rtf1\\ansi", "rich text"),
    ],
)
def test_what_is_no_text_is_named(content: bytes, words: str, tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(content)
    with pytest.raises(UserError, match=words):
        read_text(tmp_path / "a")


@pytest.mark.parametrize("name", ["a.csv", "a.json", "a.npy", "a.py"])
def test_every_reader_refuses_a_file_beyond_the_limit(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(vars(FILE_SIZE), "most", 1)
    (file := tmp_path / name).write_bytes(b" " * (10**6 + 1))
    readers = [read_text, read_json, read_rows, lambda file: read_groups(file, 3), lambda file: run_file(file, "")]
    for read in (*readers, lambda file: AvailabilityTrace.read(str(file), 0)):
        with pytest.raises(UserError, match=f"{name} has 2 MB, but the limit is 1 MB"):
            read(file)


def test_json_can_have_comments_and_last_commas(tmp_path: Path) -> None:
    text = '// "mine\n{"a": [1, 2, /* , */ ], # too\n "b": "// \\" ,] #", "c": {"d": 1,},\n}'
    (tmp_path / "a.json").write_text(text, encoding="utf-16")
    assert read_json(tmp_path / "a.json") == {"a": [1, 2], "b": '// " ,] #', "c": {"d": 1}}


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('/* a\nb */ {"a": 1\n "b": 2}', "line 3, column 2 has '\"b\": 2}' .expecting ',' delimiter"),
        ('{"a": [1,,],\n"b": 2}', "line 1, column 10"),
        ('{"a": [,]}', "line 1, column 8"),
        ("{\n“a”: 1}", "line 2, column 1 has '“a”"),
        ('{"a":\n[1\n\n', "ends too early, in line 2"),
    ],
)
def test_mistakes_in_json_have_a_line(text: str, words: str, tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(text, encoding="utf-8")
    with pytest.raises(UserError, match=f"a.json is damaged: .*{words}"):
        read_json(tmp_path / "a.json")


def test_a_repeated_key_is_named(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text('{"a": 1, "b": {"c": 1, "c": 2}}', encoding="utf-8")
    with pytest.raises(UserError, match="has 'c' a second time"):
        read_json(tmp_path / "a.json")


class Part(TypedDict):
    size: Count
    share: NotRequired[Share | None]
    mean: NotRequired[Finite]
    sent: NotRequired[dict[int, tuple[Positive, ...]]]


@pytest.mark.parametrize(
    ("key", "wrong"),
    [
        *(("size", wrong) for wrong in (0, 2**63, 1.0, True, None)),
        *(("share", wrong) for wrong in (0, 1.5, nan, "1")),
        *(("mean", wrong) for wrong in (nan, inf, -inf)),
        *(("sent", wrong) for wrong in ({"-1": []}, {"a": []}, {"0": [1, 0]}, {"0": [inf]})),
    ],
)
def test_bounds_hold_at_any_depth(key: str, wrong: object) -> None:
    right = {"size": 1, "share": None, "mean": -3, "sent": {"07": [0.5, 2]}, "of a later release": 1}
    assert parse_json(json.dumps([right]), list[Part]) == [right]
    with pytest.raises(UserError, match=rf"expected .*\$\[1\]\.{key}"):
        parse_json(json.dumps([right, right | {key: wrong}]), list[Part])


def test_a_field_can_have_any_union() -> None:
    assert check_field(Path | str, "a", "file") == "a"
    assert check_field(list[str] | tuple[int, ...], [1], "sizes") == [1]
    with pytest.raises(UserError, match="file must be a path or text, not 3"):
        check_field(Path | str, 3, "file")


def test_the_name_of_a_profile_can_be_in_capitals(tmp_path: Path) -> None:
    nominal = DeviceProfile.load("nominal")
    (tmp_path / "P.JSON").write_text(json.dumps(nominal.to_json()), encoding="utf-8-sig")
    assert DeviceProfile.load(str(tmp_path / "P.JSON")) == nominal


@pytest.mark.slow
def test_a_copy_of_run_json_can_have_any_name(tmp_path: Path) -> None:
    first, second = RunFolder(tmp_path / "first"), RunFolder(tmp_path / "second")
    words = "train --task mnist-mini/logistic --samples 64 --test-samples 20 --epochs 1 --workers 2"
    assert main([*words.split(), "--out", str(first.path)]) == 0
    (tmp_path / "mine.json").write_text(f"// mine\n{json.dumps(first.read_run())}", encoding="utf-8-sig")
    assert main(["train", "--from", str(tmp_path / "mine.json"), "--out", str(second.path)]) == 0
    assert second.read_last_row()["test_loss"] == first.read_last_row()["test_loss"]


def test_python_files(tmp_path: Path) -> None:
    def run(encoding: str) -> str:
        file = tmp_path / f"saved_as_{encoding.replace('-', '_')}.py"
        file.write_text("pass\nname = 'Zoë'\n", encoding=encoding)
        return str(run_file(file, "").name)

    assert run("utf-8-sig") == "Zoë"
    for encoding, words in (("utf-16", "is saved as UTF-16"), ("cp1252", "line 2 is not UTF-8")):
        with pytest.raises(UserError, match=words):
            run(encoding)
