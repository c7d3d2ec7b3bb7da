"""What the help offers for a strategy works, and what the strategy refuses is neither offered nor accepted."""

import re
from dataclasses import dataclass
from typing import Literal, get_args, get_origin

import pytest

from manyhands import Specification, lab
from manyhands.cli.main import main
from manyhands.strategies import STRATEGIES, FedAvg, FedSGD, Refusal, parse_strategy
from manyhands.utils.config.options import options_of
from manyhands.utils.errors import UserError

VALUES = {
    "aggregation": ["median", "uniform"],
    "cohort": ["weighted"],
    "collective": ["ring"],
    "compression": ["bf16", "int8", "qsgd:255", "qsgd:3", "top-k:0.1", "powersgd:1", "block-top-k:0.1"],
    "consensus_step": ["0.5"],
    "consistency": ["async"],
    "deadline": ["30s"],
    "head": ["5"],
    "period": ["3"],
    "personal_layers": ["5"],
    "privacy": ["dp:1,1", "dp-sgd:3"],
    "schedule": ["gpipe"],
    "server_optimizer": ["yogi"],
    "staleness": ["constant"],
    "topology": ["complete"],
}
"""values to try, for the options that take neither a number nor one of a few words"""
COMPANIONS = {"bucket": "aggregation=median", "over_selection": "fraction=0.5"}
"""what an option needs beside it"""


def values_of(option):
    if option.field.name in VALUES:
        return VALUES[option.field.name]
    if option.kind is bool:
        return [str(not option.default)]
    if get_origin(option.kind) is Literal:
        return [value for value in get_args(option.kind) if value != option.default]
    return [option.default + 1] if option.kind is int else [option.default / 2 or 0.5]


def error_of(name, option, value):
    """Take the option through all checks before a run, and return the error, if any."""
    kind = STRATEGIES[name]
    text = ",".join(filter(None, [f"{name}:{option.field.name}={value}", COMPANIONS.get(option.field.name)]))
    is_acting = kind.algorithm or name == "dd-ppo"
    try:
        specification = Specification(
            strategy=text,
            task="cartpole/mlp" if is_acting else "mnist-mini/mlp",
            workers=1 if name == "single" else 4,
            mesh={"pipeline": "data=2,pipeline=2", "tensor-parallel": "data=2,tensor=2"}.get(name),
            **{f"{kind.unit}s": 1},
        )
        lab.outline(specification)
    except UserError as error:
        return str(error)
    return None


def offered_flags(arguments, capsys):
    assert main([*arguments, "--help"]) == 0
    return set(re.findall(r"^  (--strategy\.[\w-]+)", capsys.readouterr().out, re.MULTILINE))


@pytest.mark.fast_cases("fedbuff")
@pytest.mark.parametrize("name", sorted(STRATEGIES))
def test_the_help_offers_the_options_that_work_and_no_others(name, capsys):
    offered = offered_flags(["train", "--strategy", name], capsys)
    for option in options_of(STRATEGIES[name], "strategy."):
        errors = {value: error_of(name, option, value) for value in values_of(option)}
        assert (None in errors.values()) == (option.flag in offered), (option.flag, errors)
        for error in filter(None, errors.values()):
            reasons = [refusal.reason for refusal in option.refusals]
            assert any(reason in error for reason in reasons), f"no refusal declares this: {error}"


def test_the_help_names_refused_values(capsys):
    assert main(["train", "--strategy", "ditto", "--help"]) == 0
    assert "ditto refuses dp-sgd" in " ".join(capsys.readouterr().out.split())


def test_a_comparison_offers_what_one_of_its_strategies_takes(capsys):
    assert "--strategy.deadline" not in offered_flags(["compare", "--strategy", "fedbuff"], capsys)
    assert "--strategy.deadline" in offered_flags(["compare", "--strategy", "fedbuff", "fedavg"], capsys)


@pytest.mark.parametrize("command", ["train", "compare"])
def test_a_refused_option_gets_its_reason(command, capsys):
    assert main([command, "--strategy", "fedbuff", "--strategy.deadline", "3s"]) == 2
    assert "fedbuff cannot use --strategy.deadline, because it never waits" in capsys.readouterr().err


def test_the_default_of_a_refused_option_can_be_stated():
    assert parse_strategy("fedsgd:local_epochs=1") == FedSGD()


def test_a_subclass_adds_to_the_refusals_of_its_base():
    class Mine(FedSGD):
        refuses = (Refusal("secure", "it reads each reply"),)

    with pytest.raises(UserError, match=r"mine cannot use --strategy.secure, because it reads each reply: remove it"):
        Mine(secure=True)
    with pytest.raises(UserError, match="takes no local steps"):
        Mine(local_steps=2)


def test_a_class_may_have_its_own_use_for_the_name():
    @dataclass(frozen=True, kw_only=True)
    class Picky(FedAvg):
        refuses = (3, 4)

    assert Picky(deadline="3s").refuses == (3, 4)
