"""Classes that were written for the first release do what they did there."""

import importlib.util
import sys
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from manyhands import Processes, RunView, Simulated, Specification, Strategy, train
from manyhands.strategies import STRATEGIES, DiLoCo, FedAvg, ParameterServer, StreamingDiLoCo, parse_strategy
from manyhands.updates.aggregation import AGGREGATIONS, Aggregation
from manyhands.updates.compression import COMPRESSIONS, Compression, Uncompressed
from manyhands.updates.privacy import PRIVACIES
from manyhands.utils.errors import UserError

FILE = Path(__file__).with_name("first_release.py")
LOSSES = {
    "calls_move": 1.33640,
    "overrides_move_and_chosen": 1.87841,
    "overrides_the_handling_of_replies": 1.37736,
    "collects_until_replies_are_due": 1.31782,
    "accepts_a_model": 1.42850,
    "has_its_own_server": 1.42085,
    "merges_arrivals": 1.50463,
    "overrides_mix": 1.11784,
    "overrides_pull_and_aggregate": 2.03114,
    "overrides_due_and_agree": 1.22848,
    "overrides_offset_and_outer_step": 1.68416,
    "gives_diloco_fragments": 1.69270,
    "names_conductors": 1.37583,
    "uses_the_node": 1.37573,
    "has_its_own_values": 1.51731,
    "has_its_own_compression": 1.57563,
}
"""as the first release computes them"""
TINY: dict[str, Any] = {"task": "mnist-mini/logistic", "workers": 2, "samples": 64}


@pytest.fixture(autouse=True)
def registries() -> Iterator[None]:
    """Other tests go through all registered classes."""
    before = [(family, dict(family)) for family in (STRATEGIES, AGGREGATIONS, COMPRESSIONS, PRIVACIES)]
    yield
    for members, saved in before:
        members.clear()
        members.update(saved)


@pytest.fixture(scope="module")
def programs() -> Iterator[ModuleType]:
    spec = importlib.util.spec_from_file_location("first_release", FILE)
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, spec.name, module)
        spec.loader.exec_module(module)
        assert list(module.PROGRAMS) == list(LOSSES)
        yield module


@pytest.mark.slow
@pytest.mark.parametrize("name", LOSSES)
def test_result_is_that_of_the_first_release(programs: ModuleType, name: str, tmp_path: Path) -> None:
    with pytest.warns(DeprecationWarning, match="deprecated in manyhands") as caught:
        assert programs.result(name, tmp_path) == pytest.approx(LOSSES[name], abs=1e-4)
    assert {one.filename for one in caught if "in manyhands" in str(one.message)} == {str(FILE)}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.* is deprecated in manyhands")
def test_hooks_are_called_on_real_processes(programs: ModuleType, tmp_path: Path) -> None:
    options = programs.overrides_move_and_chosen() | {"workers": 4, "samples": 256, "batch_size": 16}
    run = train(Specification(task="mnist-mini/logistic", cluster=Processes(), **options), out=tmp_path / "run")
    assert RunView.read(run).history[-1]["test_loss"] == pytest.approx(LOSSES["overrides_move_and_chosen"], abs=1e-4)


@pytest.mark.slow
def test_fit_and_fit_layers_can_refuse_a_model(tmp_path: Path) -> None:
    with pytest.warns(DeprecationWarning, match=r"overriding fit in Small .* use check_model"):

        class Small(FedAvg):
            def fit(self, size: int) -> None:
                raise UserError(f"{size} are too many")

    with pytest.warns(DeprecationWarning, match="overriding fit_layers in Deep"):

        class Deep(FedAvg):
            def fit_layers(self, layout: Any) -> None:
                super().fit_layers(layout)
                raise UserError(f"{len(layout.shapes)} tensors are too few")

    with pytest.raises(UserError, match="7850 are too many"):
        train(Specification(strategy=Small(), **TINY), out=tmp_path / "run")
    with pytest.warns(DeprecationWarning, match="fit_layers"), pytest.raises(UserError, match="2 tensors are too few"):
        train(Specification(strategy=Deep(), **TINY), out=tmp_path / "run")
    with pytest.warns(DeprecationWarning, match="fit"), pytest.raises(UserError, match="more than the 2 parameters"):
        ParameterServer(servers=3).fit(2)


@pytest.mark.slow
def test_later_programs_may_use_old_names_for_their_own_members(tmp_path: Path) -> None:
    """Any warning would fail this test."""

    @dataclass(frozen=True, kw_only=True)
    class Own(FedAvg):
        share: float
        move: float = 0.5

        def fit(self, change: Any) -> Any:
            return change * self.share * self.move

        def first(self, mean: Any) -> Any:
            return mean[0]

        def update(self, node: Any, mean: Any, clients: Any) -> None:
            self.apply(node, self.fit(self.first(mean)))

    class Later(StreamingDiLoCo):
        def due(self, node: Any, step: int) -> None:
            return None

    with pytest.raises(TypeError, match="share"):
        Own()
    runs = [
        train(Specification(strategy=strategy, rounds=1, **TINY), out=tmp_path / strategy.name)
        for strategy in (Own(share=2.0), FedAvg())
    ]
    assert RunView.read(runs[0]).history[-1]["test_loss"] == RunView.read(runs[1]).history[-1]["test_loss"]
    assert Later.ends_period is StreamingDiLoCo.ends_period


def test_a_class_for_both_releases_uses_the_new_name() -> None:
    class Both(Strategy):
        def coordinators(self, workers: range, servers: range) -> range:
            return self.conductors(workers, servers)[:2]

        def conductors(self, workers: range, servers: range) -> range:
            with warnings.catch_warnings(action="ignore"):
                return super().conductors(workers, servers)[1:]

    assert Both().coordinators(range(5), range(0)) == range(1, 3)


def test_attributes_of_values_reach_the_code_that_reads_them() -> None:
    with pytest.warns(DeprecationWarning, match="overriding"):

        class Strict(Aggregation):
            whole, least = True, 3

    with pytest.warns(DeprecationWarning, match="overriding"):

        class Exact(Compression):
            whole, dense = True, True

    assert not Strict().coordinatewise
    assert (Exact().layerwise, Exact().accurate) == (True, True)
    with pytest.raises(UserError, match="at least 3 clients"):
        Strict().check(2)


def test_a_hook_that_cannot_come_back_says_what_to_use() -> None:
    with pytest.raises(UserError, match=r"Own\.serve is no longer called: use server"):

        class Own(ParameterServer):
            async def serve(self, node: Any, epoch: int) -> None: ...

    with pytest.raises(AttributeError, match="use collect"):
        _ = FedAvg().first


def test_diloco_with_fragments() -> None:
    with pytest.warns(DeprecationWarning, match="(?i)streaming"):
        made = [DiLoCo(fragments=2, period=4), parse_strategy("diloco:fragments=2,period=4")]
    assert made == [StreamingDiLoCo(fragments=2, period=4, overlap=0)] * 2
    with pytest.warns(DeprecationWarning, match="fragments"):
        assert DiLoCo(fragments=1, period=4) == DiLoCo(period=4)
    with pytest.raises(UserError, match="at least 1, not 0"):
        DiLoCo(fragments=0)
    with pytest.raises(UserError, match="derive it from StreamingDiLoCo"):
        type("Own", (DiLoCo,), {})(fragments=2)


def test_old_keywords(tmp_path: Path) -> None:
    class Pool:
        def run(self, *_: Any, **__: Any) -> None:
            raise UserError("the pool was asked")

    real = Specification(cluster=Processes(), **TINY)
    with pytest.warns(DeprecationWarning, match="fleet.* use pool"), pytest.raises(UserError, match="pool was asked"):
        train(real, out=tmp_path / "run", fleet=Pool())
    with pytest.warns(DeprecationWarning, match="use stream="):
        assert Uncompressed().encode("the vector", memory=None) == "the vector"
    with pytest.warns(DeprecationWarning, match="use executor='auto'") as caught:
        assert Simulated(executor="stacked") == Simulated()
    assert caught[0].filename == __file__
