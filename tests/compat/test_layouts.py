"""``manyhands layouts``: the ranking as text and JSON, and mistakes."""

import json
import shlex

import pytest

from manyhands.cli.main import main

SMALL = ["layouts", "--task", "addition/gpt:layers=2,width=32,heads=2", "--workers", "4", "--network", "1G"]


@pytest.mark.slow
def test_the_ranking(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*SMALL, "--json"]) == 0
    content = json.loads(capsys.readouterr().out)
    least = min(row["needs"] for row in content["layouts"])
    assert main([*SMALL, "--memory", f"{1.01 * least}B"]) == 0
    shown = capsys.readouterr().out
    assert f"manyhands train --task {SMALL[2]} --workers 4 --strategy " in shown
    assert "too large" in shown


@pytest.mark.slow
def test_it_names_the_plan_with_the_same_answers(capsys: pytest.CaptureFixture[str]) -> None:
    words = [*SMALL, "--per-host", "2", "--inside", "5GB/s", "--optimizer", "sgd", "--optimizer.momentum", "0.5"]
    assert main(words) == 0
    command = shlex.split(capsys.readouterr().err.partition("older form of manyhands")[2])
    assert "2Gbit/s,50us" in command  # of a host
    assert main([*command, "--strategy", "zero", "--json"]) == 0  # which saves the dry runs of the usual strategies
    plans = [
        (plan["layout"], plan["seconds"]) for plan in json.loads(capsys.readouterr().out)["plans"] if plan["train"]
    ]
    assert main([*words, "--json"]) == 0
    shown = capsys.readouterr()
    assert [(row["layout"], row["step_seconds"]) for row in json.loads(shown.out)["layouts"]] == plans
    assert not shown.err


@pytest.mark.slow
def test_the_fastest_layout_is_a_run(capsys: pytest.CaptureFixture[str], tmp_path: object) -> None:
    assert main([*SMALL, "--json"]) == 0
    options = json.loads(capsys.readouterr().out)["layouts"][0]["options"].split()
    words = ["--task", SMALL[2], "--workers", "4", "--samples", "256", "--epochs", "1", "--out", f"{tmp_path}/run"]
    assert main(["train", *words, *options]) == 0


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--memory", "80"], "'80' is not a size: write a number and one of B, kB, MB, GB, TB, KiB"),
        (["--network", "fast"], "unknown network 'fast'"),
        (["--profile", "b200"], "unknown device profile 'b200'"),
        (["--task", "cartpole/mlp"], "the workers of cartpole/mlp need the whole model to choose their actions"),
    ],
)
def test_mistakes_end_in_one_line(words: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*SMALL, *words]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
