from dataclasses import dataclass

import pytest

import manyhands.strategies
from manyhands.strategies import (
    STRATEGIES,
    AllReduce,
    FedAvg,
    FedBuff,
    FedOpt,
    Gossip,
    LocalSGD,
    ParameterServer,
    Single,
    Strategy,
    Zero,
    parse_strategy,
)
from manyhands.strategies.asynchronous import HingeDiscount
from manyhands.strategies.base import register
from manyhands.strategies.fedopt import ServerAdam
from manyhands.strategies.helpers.graphs import RandomRegular
from manyhands.strategies.parameter_server import Async
from manyhands.strategies.topology import Complete
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.updates.compression import TopK
from manyhands.utils.errors import UserError

WRITTEN = {
    "single": Single(),
    "fedavg:fraction=0.1,local_epochs=5": FedAvg(fraction=0.1, local_epochs=5),
    "gossip:topology=complete": Gossip(topology=Complete()),
    "local-sgd:period=4": LocalSGD(period=4),
    "gossip:compression=top-k:0.1,topology=random-regular:3,5": Gossip(
        topology=RandomRegular(3, seed=5), compression=TopK(0.1)
    ),
    "local-sgd": LocalSGD(period="epoch"),
    "parameter-server:consistency=async,staleness_aware=true": ParameterServer(
        consistency=Async(), staleness_aware=True
    ),
    "fedopt:server_optimizer=adam:0.1,beta2=0.9": FedOpt(server_optimizer=ServerAdam(0.1, beta2=0.9)),
    "fedbuff:fraction=0.5,staleness=hinge:1.0,2.0,buffer=8": FedBuff(
        buffer=8, fraction=0.5, staleness=HingeDiscount(1.0, 2.0)
    ),
}


@pytest.mark.parametrize("text", WRITTEN)
def test_text_reads_back(text: str) -> None:
    assert parse_strategy(text) == WRITTEN[text]
    assert str(WRITTEN[text]) == text


def test_options_can_have_dashes_as_on_the_command_line() -> None:
    assert parse_strategy(" fedavg:local-epochs=5 ") == FedAvg(local_epochs=5)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("fedmax", r"unknown strategy 'fedmax': choose from .*fedavg.*single"),
        ("fedavg:mu=1", "strategy 'fedavg:mu=1': has no option 'mu'; it takes compression, fraction, .*local_epochs"),
        ("single:x=1", "has no option 'x'; it takes compression"),
        ("fedavg:fraction=all", "fraction must be a number, not 'all'"),
        ("fedavg:fraction", "fraction must be a number, not ''"),
        ("parameter-server:consistency=eventual", "unknown consistency 'eventual': choose from sync, async, ssp:BOUND"),
        ("gossip:topology=stars", "unknown topology 'stars': choose from ring, torus, star, complete"),
        ("local-sgd:period=often", "period must be a whole number or epoch, not 'often'"),
        ("local-sgd:period=0", "--strategy.period of local-sgd must be at least 1, not 0"),
    ],
)
def test_errors_name_the_valid_choices(text: str, complaint: str) -> None:
    with pytest.raises(UserError, match=complaint) as refusal:
        parse_strategy(text)
    assert "\n" not in str(refusal.value)


def test_a_registered_strategy_can_be_parsed() -> None:
    try:

        @register("newcomer")
        @dataclass(frozen=True, kw_only=True)
        class Newcomer(Strategy):
            strength: int = 1

        assert parse_strategy("newcomer:strength=3") == Newcomer(strength=3)
    finally:
        del STRATEGIES["newcomer"]


@pytest.mark.parametrize("name", STRATEGIES)
def test_every_strategy_is_documented(name: str) -> None:
    strategy = STRATEGIES[name]
    assert strategy.__doc__ is not None
    assert strategy.url.startswith("https://")
    assert any(year.strip(",").isdigit() for year in strategy.paper.split())
    assert strategy.__name__ in manyhands.strategies.__all__


def test_epochs_are_converted_to_rounds_with_the_same_number_of_samples() -> None:
    assert traits_of(FedAvg(fraction=0.1, local_epochs=5)).rounds(epochs=10) == 20
    assert traits_of(FedAvg(fraction=0.3)).rounds(epochs=1) == 4
    assert traits_of(LocalSGD()).rounds(epochs=10) == 10
    assert (
        traits_of(FedBuff(fraction=0.1, local_epochs=5)).rounds(epochs=10) == 2
    )  # a round has n local trainings, whatever the fraction


def test_local_steps_need_rounds() -> None:
    strategy = FedAvg(local_steps=3)
    with pytest.raises(UserError, match=r"fedavg with --strategy.local-steps needs --rounds"):
        Specification(strategy=strategy, epochs=3)
    assert Specification(strategy=strategy, rounds=3).total == 3


def test_an_ability_can_depend_on_the_options() -> None:
    assert not Zero.divisible
    assert Zero(stage=1).divisible
    assert AllReduce.symmetric
    assert not AllReduce(combine="adasum").symmetric
