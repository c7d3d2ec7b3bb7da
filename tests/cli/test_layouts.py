"""``manyhands layouts``: the ranking as text and JSON, and mistakes."""

import json

import pytest

from manyhands.cli.main import main

SMALL = ["layouts", "--task", "addition/gpt:layers=2,width=32,heads=2", "--workers", "4", "--network", "1G"]


def test_the_ranking(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*SMALL, "--json"]) == 0
    content = json.loads(capsys.readouterr().out)
    least = min(row["needs"] for row in content["layouts"])
    assert main([*SMALL, "--memory", f"{1.01 * least}B"]) == 0
    shown = capsys.readouterr().out
    assert f"manyhands train --task {SMALL[2]} --workers 4 --strategy " in shown
    assert "too large" in shown


def test_the_fastest_layout_is_a_run(capsys: pytest.CaptureFixture[str], tmp_path: object) -> None:
    assert main([*SMALL, "--json"]) == 0
    options = json.loads(capsys.readouterr().out)["layouts"][0]["options"].split()
    words = ["--task", SMALL[2], "--workers", "4", "--samples", "256", "--epochs", "1", "--out", f"{tmp_path}/run"]
    assert main(["train", *words, *options]) == 0


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--memory", "80"], "'80' is not a size: write a number and one of B, kB, MB, GB, TB, e.g. 80GB or 512MB"),
        (["--network", "fast"], "unknown network 'fast'"),
        (["--profile", "b200"], "unknown device profile 'b200'"),
        (["--task", "cartpole/mlp"], "the workers of cartpole/mlp need the whole model to choose their actions"),
    ],
)
def test_mistakes_end_in_one_line(words: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*SMALL, *words]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
