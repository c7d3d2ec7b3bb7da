"""Every option takes the words of the command line in Python too, with the same values and the same errors."""

import inspect
import re
from contextlib import suppress
from dataclasses import MISSING, dataclass, fields, replace
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import manyhands as mh
from manyhands.cli.train import parse_specification
from manyhands.nodes.faults import Attack
from manyhands.plugins.rl import algorithms  # noqa: F401  # one more family
from manyhands.strategies.topology import Complete, Ring, Topology
from manyhands.utils.config.options import options_of
from manyhands.utils.config.values import Family, Value, write
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import is_of_package

WORDS = {
    "task": "mnist-mini/mlp",
    "strategy": "gossip:topology=random-regular:3,seed=5",
    "cluster": "processes:hosts=2,network=wan,slow=0:4+1:2",
    "workers": "4",
    "mesh": "pipeline=2",
    "lora": "8",
    "partition": "dirichlet:0.3",
    "optimizer": "sgd:momentum=0.9",
    "schedule": "step:0.5,0.75",
    "faults": "sign-flip:0.2,scale=5 drop-out:0.1",
    "pretrained": "runs/first",
    "device": "cpu",
    "evaluate_every": "0.5",
    "network": "300Mbit/s,1ms",
    "profile": "a100",
    "slow": "0:4 3:2",
}
"""other options take any of their choices, or a small number"""


def of_command(*words: str) -> mh.Specification:
    return parse_specification(words, "train", "").specification


def flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


@pytest.mark.parametrize("name", [*(field.name for field in fields(mh.Specification)), "network", "profile", "slow"])
def test_a_specification_equals_that_of_the_command_line(name: str) -> None:
    option = next((one for one in options_of(mh.Specification) if one.field.name == name), None)
    if name == "loss":
        text, words = "label-smoothing=0.1,one_hot=true", ["--loss.label-smoothing", "0.1", "--loss.one-hot"]
    elif option and option.kind is bool:
        text, words = write(not option.default), [option.flag]
    else:
        text = WORDS.get(name) or {"N": "3", "X": "0.25"}.get(option.takes, option.takes.split("|")[-1])
        words = [flag(name), *text.split()]
    strategy = "fedavg" if name in ("rounds", "faults") else "all-reduce"
    made = mh.Specification(**{"strategy": strategy, name: text})
    assert made == of_command("--strategy", strategy, *words) != mh.Specification(strategy=strategy)
    assert made == mh.Specification.from_json(made.to_json()) == replace(made)
    for wrong in (object(), {"a": 1}, [[1]], 1j):
        with pytest.raises(UserError, match=r"^--[^\n]*$"):
            mh.Specification(**{name: wrong})


def members(base: type = Value) -> list[type[Value]]:
    family = vars(base).get("family")
    if isinstance(family, Family):
        return [one for one in family.values() or [base] if is_of_package(one)]
    return [one for kind in base.__subclasses__() for one in members(kind)]


def example(member: type[Value]) -> Value:
    """One of a class, with the first of some texts that suits its required options."""
    if issubclass(member, Attack):
        return member("0.25")
    required = [one.field.name for one in options_of(member) if one.default is MISSING]
    for texts in product(
        ("2", "0.25", "1@epoch:1", "0.5 0.5", "0-1", "iid rotation:90", "petersen", "a"), repeat=len(required)
    ):
        with suppress(UserError):
            return member(**dict(zip(required, texts, strict=True)))
    raise AssertionError(f"no text suits {member}")


@pytest.mark.parametrize("member", members(), ids=lambda member: member.__name__)
def test_each_option_of_each_value_takes_its_text_and_refuses_another_type(member: type[Value]) -> None:
    value = example(member)
    for name in (field.name for field in fields(member)):
        held = getattr(value, name)
        text = " ".join(map(str, held)) if isinstance(held, tuple) else "none" if held is None else write(held)
        assert replace(value, **{name: text}) == value, name
        with pytest.raises(UserError, match=name.replace("_", ".")):
            replace(value, **{name: object()})


@pytest.mark.parametrize(
    "options",
    [
        {"strategy": "fedavgg"},
        {"strategy": "mine.py"},
        {"strategy": "local-sgd:perod=2"},
        {"strategy": "fedavg:fraction=2"},
        {"optimizer": "sgd:nesterov=true"},
        {"partition": "dirichlet"},
        {"workers": "many"},
        {"batch_size": "0"},
        {"precision": "fp8"},
        {"network": "fast"},
        {"network": "wan", "latency": "1ms"},
        {"cluster": "processes", "network": "10G"},
        {"slow": "9:2"},
        {"faults": "gremlins"},
    ],
    ids=str,
)
def test_the_errors_are_those_of_the_command_line(options: dict[str, str]) -> None:
    with pytest.raises(UserError) as typed:
        of_command(*(word for name, text in options.items() for word in (flag(name), text)))
    with pytest.raises(UserError) as called:
        mh.Specification(**options)
    assert f"{called.value} (see train --help)" == str(typed.value).removeprefix("--cluster: ")


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"strategy": mh.strategies.FedAvg}, r"write FedAvg\(\)"),
        ({"optimizer": torch.optim.Adam}, r"Task\(optimizer="),
        ({"loss": torch.nn.MSELoss()}, r"Task\(loss="),
        ({"task": mh.Task(model=torch.nn.Flatten)}, "task=task"),
        ({"epoch": 2}, "perhaps you meant epochs"),
        ({"momentum": 0.9}, "sgd:momentum="),
        ({"workers": 2.5}, "a whole number, not 2.5"),
        ({"workers": True}, "a whole number, not True"),
        ({"workers": [2, 4]}, r"a whole number, not \[2, 4\]"),
    ],
)
def test_likely_mistakes_get_advice(options: dict[str, Any], advice: str) -> None:
    with pytest.raises(UserError, match=advice):
        mh.Specification(**options)


def test_numbers_of_numpy_paths_and_lists_become_what_a_run_can_store() -> None:
    made = mh.Specification(workers=np.int64(4), lr=np.float32(0.5), samples=1e3, pretrained=Path("a"), slow=["0:4"])
    assert repr(made) == repr(mh.Specification(workers=4, lr=0.5, samples=1000, pretrained="a", slow="0:4"))


def test_a_copy_can_have_another_network() -> None:
    first = mh.Specification(network="10G", profile="a100")
    assert replace(first, network="wan").cluster == mh.Simulated(bandwidth="100Mbit/s", latency="40ms", profile="a100")


def test_your_own_options_take_text_but_keep_what_their_types_do_not_say() -> None:
    @dataclass(frozen=True, kw_only=True)
    class Mine(mh.Strategy):
        topology: Topology = Ring()
        rho: float = None
        period: int = "auto"

    assert (Mine().rho, Mine().period) == (None, "auto")
    assert Mine(topology="complete", rho="0.5") == Mine(topology=Complete(), rho=0.5)


@pytest.mark.slow
def test_type_checkers_are_told_of_every_option() -> None:
    declared = re.findall(r"(\w+): .* = \.\.\.,", inspect.getsource(mh.Specification))
    assert declared == [*(field.name for field in fields(mh.Specification)), "network", "profile", "slow"]
