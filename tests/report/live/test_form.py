"""The form: it asks for what the command line takes, and its command makes the same specification."""

from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from manyhands.cli.compare import Compare
from manyhands.cli.parser.hand_in import HandIn
from manyhands.cli.train import parse_specification
from manyhands.cli.ui import forms
from manyhands.report.live.form import Form
from manyhands.report.live.stored import StoredCommand
from manyhands.strategies import STRATEGIES
from manyhands.trainer.options.specification import Specification
from manyhands.utils.errors import UserError
from manyhands.utils.processes import shell

TRAIN, COMPARE = forms()["train"], forms()["compare"]
LOSS = {"loss.label_smoothing", "loss.one_hot"}


def fields_of(form: Form) -> dict[str, Any]:
    return {field["flag"]: field for field in form.describe()["fields"]}


def test_every_field_of_a_specification_is_asked_for() -> None:
    asked = fields_of(TRAIN)
    names = {option.name for option in fields(Specification)} - {"loss"} | LOSS
    assert {flag.replace("--no-", "--") for flag in asked} == {f"--{name.replace('_', '-')}" for name in names}
    assert asked["--batch-size"] == {
        "flag": "--batch-size",
        "label": "batch size",
        "about": "batch size of each worker",
        "default": "32",
        "takes": "N",
        "kind": "text",
        "suggestions": [],
    }
    assert asked["--precision"]["choices"] == ["fp32", "tf32", "bf16", "fp16", "auto"]
    assert asked["--augment"]["kind"] == "switch"
    assert "dirichlet:ALPHA" in asked["--partition"]["suggestions"]


def test_each_strategy_brings_its_own_options() -> None:
    (strategy,) = [field for field in TRAIN.describe()["fields"] if field["flag"] == "--strategy"]
    assert [option["name"] for option in strategy["options"]] == list(STRATEGIES)
    gossip = next(option for option in strategy["options"] if option["name"] == "gossip")
    assert {"--strategy.topology", "--strategy.compression"} <= {field["flag"] for field in gossip["fields"]}


def test_every_field_of_a_study_is_asked_for() -> None:
    names = set(Compare.__dataclass_fields__) - {"from_", "lists", "loss", "output", "hand_in"} | LOSS
    names |= {part.name for part in fields(HandIn)}
    assert {flag.replace("--no-", "--") for flag in fields_of(COMPARE)} == {
        f"--{name.replace('_', '-')}" for name in names
    }


@pytest.mark.parametrize(
    ("texts", "command"),
    [
        ({}, "manyhands train"),
        ({"--workers": " 4 ", "--epochs": ""}, "manyhands train --workers 4"),
        ({"--strategy": "all-reduce", "--seed": "0", "--cluster": "simulated"}, "manyhands train"),
        ({"--strategy.topology": "complete"}, "manyhands train"),  # of another strategy than the one chosen
        ({"--lr": "abc"}, "manyhands train --lr abc"),  # without it, the command would train something else
        ({"--augment": "true"}, "manyhands train --augment"),
        ({"--cluster.slow": "1:2  3:4"}, "manyhands train --cluster.slow 1:2 3:4"),
        ({"--task": "a b;c"}, shell.join(["manyhands", "train", "--task", "a b;c"])),
    ],
)
def test_the_command_is_short(texts: dict[str, str], command: str) -> None:
    reading = TRAIN.read(texts)
    assert reading.command == command


@pytest.mark.parametrize(
    ("texts", "flag", "said"),
    [
        ({"--workers": "0"}, "--workers", "--workers must be at least 1, not 0"),
        ({"--workers": "many"}, "--workers", "--workers must be a whole number, not 'many'"),
        ({"--strategy": "fedavg", "--epochs": "1", "--rounds": "1"}, "--epochs", "use --epochs or --rounds, not both"),
        ({"--strategy": "x"}, "--strategy", "unknown --strategy 'x'"),
        (
            {"--strategy": "fedavg", "--strategy.fraction": "2"},
            "--strategy.fraction",
            "must be above 0 and at most 1, not 2.0",
        ),
        ({"--cluster.slow": "9:4"}, "--cluster.slow", "names node 9, but the nodes are 0 … 7"),
        ({"--optimizer": "sgd", "--optimizer.momentum": "2"}, "--optimizer.momentum", "momentum must be at least 0"),
        ({"--partition": "x"}, "--partition", "unknown partition 'x'"),
        ({"--augment": "perhaps"}, "--augment", "must be true or false"),
        ({"--seed": "--out"}, "--seed", "cannot have words that begin with --"),
        ({"--cluster.bandwidth": "fast", "--cluster.jitter": "0.1"}, "--cluster.bandwidth", "fast"),
        ({"--task": "mnist-mini"}, "--task", "unknown task 'mnist-mini'"),
        ({"--nothing": "1"}, "", "unknown field --nothing"),
    ],
)
def test_errors_belong_to_their_fields(texts: dict[str, str], flag: str, said: str) -> None:
    reading = TRAIN.read(texts)
    assert list(reading.errors) == [flag]
    assert said in reading.errors[flag]


def test_what_can_be_read_is_checked_although_something_cannot() -> None:
    reading = TRAIN.read({"--workers": "0", "--partition": "x", "--seed": "y"})
    assert reading.errors.keys() == {"--workers", "--partition", "--seed"}


@pytest.mark.parametrize(
    ("texts", "flag", "said"),
    [
        ({"--strategy": "gossip,x"}, "--strategy", "unknown strategy 'x'"),
        ({"--alpha": "1", "--partition": "iid"}, "--alpha", "use --alpha or --partition, not both"),
        ({"--slow": "x"}, "--slow", "--slow takes none or RANK:FACTOR"),
        ({"--workers": "4 0"}, "--workers", "--workers must be at least 1"),
        ({"--strategy": "gossip --out /tmp/x"}, "--strategy", "cannot have words that begin with --"),
    ],
)
def test_errors_of_a_study_too(texts: dict[str, str], flag: str, said: str) -> None:
    reading = COMPARE.read(texts)
    assert list(reading.errors) == [flag]
    assert said in reading.errors[flag]


def test_a_study_says_how_many_runs_it_is() -> None:
    reading = COMPARE.read({"--strategy": "gossip, local-sgd", "--workers": "4 8", "--seed": "0 1 2"})
    assert reading.note == "15 runs, one after another"


@pytest.mark.parametrize(
    ("message", "flag"),
    [
        ("unknown dataset 'x': choose from", "--task"),
        ("unknown model 'x': choose from", "--task"),
        ("--samples 9 is more than the 5 training samples of x", "--samples"),
        ("--strategy.local-steps of x must be", "--strategy.local-steps"),
        ("it is Tuesday", ""),
    ],
)
def test_what_the_command_finds_wrong_is_placed_too(message: str, flag: str) -> None:
    assert TRAIN.place(UserError(message)) == flag
    assert TRAIN.place(UserError(message, option="--lr")) == "--lr"


@st.composite
def filled(draw: st.DrawFn) -> dict[str, str]:
    """A form filled in, with options that fit."""
    strategy = draw(st.sampled_from(["all-reduce", "gossip", "local-sgd", "fedavg", "diloco"]))
    options = {
        "all-reduce": {"--strategy.collective": ["ring", "tree"], "--strategy.combine": ["mean"]},
        "gossip": {"--strategy.topology": ["complete", "ring"], "--strategy.compression": ["none", "top-k:0.1"]},
        "local-sgd": {"--strategy.period": ["epoch", "7"]},
        "fedavg": {"--strategy.fraction": ["0.5", "1"], "--partition": ["iid", "dirichlet:0.3"]},
        "diloco": {},
    }[strategy]
    shared = {
        "--workers": ["4", "8"],
        "--epochs": ["3"],
        "--lr": ["0.1"],
        "--schedule": ["cosine", "step:0.5,0.75"],
        "--augment": ["true", "false"],
        "--optimizer": ["sgd", "adamw"],
        "--cluster.slow": ["1:2 3:4", "0:2"],
        "--cluster.jitter": ["0.1"],
        "--precision": ["bf16"],
        "--loss.label-smoothing": ["0.3"],
        "--until": ["0.9"],
        "--no-evaluate-early": ["true"],
    }
    chosen = {"--strategy": strategy}
    for flag, values in {**options, **shared}.items():
        if draw(st.booleans()):
            chosen[flag] = draw(st.sampled_from(values))
    return chosen


def specification_of(words: tuple[str, ...], start: Specification | None = None) -> Specification:
    return parse_specification(words[1:], "manyhands train", "", start).specification


@pytest.mark.slow
@settings(max_examples=20)
@given(filled(), filled())
def test_a_run_like_another_is_what_its_form_shows(first: dict[str, str], second: dict[str, str]) -> None:
    stored, wanted = (specification_of(TRAIN.read(texts).words).resolved() for texts in (first, second))
    like, shown = (StoredCommand("train", {}, one.to_json()) for one in (stored, wanted))
    unchecked = replace(TRAIN, check=lambda argv: "")
    assert unchecked.read(TRAIN.fill(like), like).words == ("train",)
    reading = unchecked.read(TRAIN.fill(shown), like)
    if stored.cluster.slow and not wanted.cluster.slow:  # no command can empty a list
        assert list(reading.errors) == ["--cluster.slow"]
    else:
        assert specification_of(reading.words, stored).resolved() == wanted


@pytest.mark.parametrize("flag", ["--task", "--strategy", "--partition"])
def test_checking_a_form_runs_no_file(flag: str, tmp_path: Path) -> None:
    (tmp_path / "typed.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w').close()")
    for form in (TRAIN, COMPARE):
        assert "checked only when it starts" in form.read({flag: f"{tmp_path}/typed.py:Mine"}).note
    assert not (tmp_path / "ran").exists()
