"""``manyhands strategies``: the register, readable."""

import json
import subprocess
import sys
from dataclasses import fields

import pytest

from manyhands.cli.main import main
from manyhands.strategies import STRATEGIES, Strategy, parse_strategy
from manyhands.strategies.formula import SYMBOLS
from manyhands.utils.errors import UserError


def options_of(strategy: type[Strategy]) -> list[str]:
    return [option.name for option in fields(strategy)]


def test_the_list_has_one_line_for_each_strategy(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["strategies"]) == 0
    lines = capsys.readouterr().out.partition("\n\n")[0].splitlines()
    assert max(map(len, lines)) <= 80
    assert [line.split()[0] for line in lines] == list(STRATEGIES)
    assert len({line.split(maxsplit=1)[1] for line in lines}) == len(STRATEGIES), "each needs a tagline of its own"


def test_a_named_strategy_has_its_paper_traffic_and_options(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["strategies", "fedbuff"]) == 0
    out = capsys.readouterr().out
    assert max(map(len, out.splitlines())) <= 80
    words = " ".join(out.split())
    assert STRATEGIES["fedbuff"].paper in words
    assert "A worker sends P per round; the server sends n · P per round. n number of workers P bytes" in words
    assert "--strategy.buffer N updates per server step (K in the paper, which uses 10) (default: 4)" in words
    assert "--strategy.deadline" not in out


def test_an_unknown_name_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["strategies", "gosip"]) == 2
    assert "perhaps you meant gossip" in capsys.readouterr().err


def test_json_tells_defaults_that_can_be_read_back(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["strategies", "--json"]) == 0
    content = json.loads(capsys.readouterr().out)
    assert content["symbols"] == SYMBOLS
    for facts in content["strategies"]:
        assert facts["sends"] == STRATEGIES[facts["name"]]().sends
        options = {option["name"]: option["default"] for option in facts["options"]}
        refused = {refusal["option"] for refusal in facts["refuses"] if refusal["values"] == "all"}
        assert sorted([*options, *refused]) == sorted(options_of(STRATEGIES[facts["name"]]))
        assert all(option["about"] and option["takes"] for option in facts["options"])
        text = ",".join(f"{name}={value}" for name, value in options.items() if value)
        assert parse_strategy(f"{facts['name']}:{text}") == STRATEGIES[facts["name"]]()


@pytest.mark.parametrize(
    ("name", "offered"),
    [
        ("single", []),
        ("zero", ["stage", "overlap"]),
        ("streaming-sgd", ["period", "overlap", "outer_lr", "ramp", "reduce"]),
    ],
)
def test_json_offers_no_option_that_is_always_refused(
    name: str, offered: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(UserError, match="cannot use"):
        parse_strategy(f"{name}:compression=bf16")
    assert main(["strategies", name, "--json"]) == 0
    (facts,) = json.loads(capsys.readouterr().out)["strategies"]
    assert [option["name"] for option in facts["options"]] == offered
    assert [(refusal["option"], refusal["values"]) for refusal in facts["refuses"]] == [("compression", "all")]


def test_json_offers_an_option_of_which_only_some_values_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["strategies", "fednova", "--json"]) == 0
    (facts,) = json.loads(capsys.readouterr().out)["strategies"]
    assert "privacy" in [option["name"] for option in facts["options"]]
    assert "privacy" in [refusal["option"] for refusal in facts["refuses"]]


@pytest.mark.slow
def test_torch_is_not_imported() -> None:
    code = "import sys; from manyhands.cli.main import main; main(['strategies']); sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True).returncode == 0
