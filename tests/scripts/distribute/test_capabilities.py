"""`distribute` treats a strategy by what it declares, and not by its class or its package."""

import ast
from copy import deepcopy
from dataclasses import fields
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.testing import assert_close

from hosts import on_hosts, own_rank
from manyhands import Capabilities, RunError, Strategy, UserError, advise, distribute, scripts
from manyhands.nodes.storage import without_residuals
from manyhands.scripts.distribute.start.suitability import Usage, check_usage, obstacle
from manyhands.strategies import STRATEGIES, AllReduce, DiLoCo, Gossip, elementwise, parse_strategy
from manyhands.strategies.helpers.capabilities import capabilities_of

pytestmark = pytest.mark.usefixtures("nothing_stays")
VARIANTS = (
    *("all-reduce:combine=adasum", "all-reduce:compression=powersgd:1", "all-reduce:compression=top-k:3"),
    *("demo:mean_over=senders", "gossip:compression=top-k:0.3", "diloco:period=2,compression=int8"),
)
TEXTS = [*(f"{name}:period=2" if hasattr(kind, "period") else name for name, kind in STRATEGIES.items()), *VARIANTS]
IN_A_LOOP = [text for text in TEXTS if not obstacle(parse_strategy(text)) and text != "single"]
USAGES = (
    *(Usage(), Usage(length="unknown"), Usage(ranks_per_worker=2), Usage(ranks_per_worker=2, is_sharded=True)),
    *(Usage(is_weighted=True), Usage(needs_equal_replicas=("a copy", "do without it"))),
)


def empty_subclass(strategy):
    """It has the same name, for the same messages."""
    kind = type("Empty", (type(strategy),), {"name": strategy.name, "__module__": __name__})
    return kind(**{option.name: getattr(strategy, option.name) for option in fields(strategy)})


def or_refusal(function, *arguments, **named):
    try:
        return function(*arguments, **named)
    except UserError as error:
        return str(error)


def trained(strategy, *, dtype=torch.float32, rank=0, **options):
    """The weights after six steps, with a rollback after the third."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3)).to(dtype)
    optimizer, first = torch.optim.SGD(model.parameters(), lr=0.1), deepcopy(model.state_dict())
    with distribute(model, optimizer, strategy, **options) as run:
        torch.manual_seed(rank)
        for step in range(6):
            optimizer.zero_grad()
            run.model(torch.randn(5, 4, dtype=dtype)).square().mean().backward()
            optimizer.step()
            if step == 2:
                model.load_state_dict(first)
    return parameters_to_vector(model.parameters()).tolist()


def test_the_loop_names_no_concrete_strategy():
    concrete = {kind.__name__ for kind in STRATEGIES.values()} | {"is_of_package"}
    folder = Path(scripts.__file__).parent
    for file in (*folder.glob("distribute/**/*.py"), *folder.glob("drop_in/**/*.py")):
        imported = {node.name for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, ast.alias)}
        assert not imported & concrete, file


@pytest.mark.parametrize("text", TEXTS)
def test_an_empty_subclass_gets_the_same_refusals_and_no_warning(text):
    strategy = parse_strategy(text)
    for usage in USAGES:
        verdict = or_refusal(check_usage, strategy, usage)
        assert verdict == or_refusal(check_usage, empty_subclass(strategy), usage)
        assert isinstance(verdict, str) or not verdict


def with_empty_subclasses(way):
    ways = {
        "weighted": {"weight": 1 + own_rank(), "dtype": torch.bfloat16},
        "parts": {"steps": 6, "ranks_per_worker": 2},
    }
    return {
        text: [or_refusal(trained, one, rank=own_rank(), **ways[way]) for one in (ours, empty_subclass(ours))]
        for text, ours in zip(IN_A_LOOP, map(parse_strategy, IN_A_LOOP), strict=True)
    }


@pytest.mark.slow
@pytest.mark.unix
def test_an_empty_subclass_gives_the_same_bits(tmp_path):
    for text, (of_ours, of_subclass) in on_hosts(tmp_path, with_empty_subclasses, "weighted")[0].result.items():
        assert of_ours == of_subclass, text


@pytest.mark.slow
@pytest.mark.unix
def test_an_empty_subclass_gives_the_same_bits_on_parts_and_advise_agrees(tmp_path):
    results = on_hosts(tmp_path, with_empty_subclasses, "parts")[0].result
    for text, (of_ours, of_subclass) in results.items():
        assert of_ours == of_subclass, text

    refusals = [of_ours for of_ours, _ in results.values() if isinstance(of_ours, str)]
    trained("single", out=tmp_path / "run")
    advice = advise(run=tmp_path / "run", hosts=2, per_host=2, strategy=IN_A_LOOP, out=tmp_path / "advice")
    assert [entry["why"] for entry in advice.content["not_predicted"]] == refusals
    assert len(refusals) == 1


class Normalised(DiLoCo):
    def outer_step(self, weights, gradient, velocity):
        super().outer_step(weights, gradient / gradient.norm(), velocity)


class Signed(DiLoCo):
    @elementwise
    def outer_step(self, weights, gradient, velocity):
        super().outer_step(weights, gradient.sign(), velocity)

    def check(self, workers):
        pass


class OwnGossip(Strategy):
    async def worker(self, node):
        async for batch in node.batches():
            await node.learn(batch)
            node.weights = await node.mix(dict.fromkeys(node.workers, 0.5))


class MixedIn(OwnGossip, AllReduce):
    pass


def test_a_subclass_inherits_capabilities_until_it_changes_the_algorithm():
    assert capabilities_of(Signed()) == capabilities_of(DiLoCo())
    assert capabilities_of(Normalised()) == Capabilities(keeps_replicas_equal=False)
    assert capabilities_of(MixedIn()) == Capabilities()


def test_restrictions_are_always_inherited():
    class Other(Gossip):
        worker = OwnGossip.worker

    assert "takes no mean over all workers" in or_refusal(check_usage, Other(), Usage(is_weighted=True))


def undeclared():
    class Declared(Normalised):
        capabilities = Capabilities(works_on_parts=False)

    trained(Normalised(period=2), steps=6, ranks_per_worker=2)
    trained(OwnGossip(), steps=6, weight=1 + own_rank())
    return or_refusal(trained, Declared(period=2), steps=6, ranks_per_worker=2)


@pytest.mark.slow
@pytest.mark.unix
def test_an_undeclared_strategy_runs_with_a_warning(tmp_path):
    first, _ = on_hosts(tmp_path, undeclared)
    assert "needs the whole model at each rank" in first.result
    assert "normalised does not declare `works_on_parts`" in first.printed
    assert "own-gossip does not declare `takes_weighted_means`" in first.printed


def with_anchor(role, initial=torch.clone):
    class Own(DiLoCo):
        def anchor(self, node):
            return node.kept("start", initial(node.initial_weights), role=role)

    return Own(period=2)


@pytest.mark.parametrize("role", ["anchor", None])
def test_an_anchor_gets_loaded_weights(role, capsys):
    assert trained(with_anchor(role), steps=6) == trained("diloco:period=2")
    assert ("give node.kept role='anchor'" in capsys.readouterr().err) == (role is None)


def test_other_state_does_not(capsys):
    assert trained(with_anchor("other"), steps=6) != trained("diloco:period=2")
    assert not capsys.readouterr().err


def test_local_steps_of_the_node_are_refused():
    class Own(Strategy):
        async def worker(self, node):
            async for batch in node.batches():
                await node.train([batch])

    with pytest.raises(UserError, match=r"calls node\.train, but your loop"):
        trained(Own(), steps=6)


def test_a_wrong_role_is_named():
    with pytest.raises(RunError, match="takes the role 'anchor', 'residual' or 'other', not 'ancor'"):
        trained(with_anchor("ancor"), steps=6)
    with pytest.raises(UserError, match=r"keeps the anchor 'start' with the shape \[3\]"):
        trained(with_anchor("anchor", lambda weights: weights[:3]), steps=6)


def test_a_new_worker_gets_no_residual():
    class Remembering(OwnGossip):
        async def worker(self, node):
            node.kept("unsent", node.parameters * 0, role="residual")
            node.kept("momentum", node.parameters * 0)
            await super().worker(node)

    model = nn.Linear(1, 1)
    with distribute(model, optimizer := torch.optim.SGD(model.parameters()), Remembering(), steps=1) as run:
        run.model(torch.ones(1)).backward()
        optimizer.step()
        state = run.state_dict()["workers"][0]
    assert list(without_residuals(state["numbers"], state["kept"])) == ["state/momentum"]


def test_a_loop_over_chunks_with_takes_outer_steps_equals_outer_update():
    class ByChunks(DiLoCo):
        async def worker(self, node):
            velocity = node.kept("velocity", node.parameters * 0)
            async for batch in node.batches():
                await node.learn(batch)
                if self.ends_period(node, batch):
                    anchor = self.anchor(node)
                    async for place, progress in node.mean_in_chunks(anchor, minus=node.parameters):
                        if node.storage.takes_outer_steps:
                            self.outer_step(anchor[place], progress, velocity[place])
                        node.parameters[place] = anchor[place]

    assert_close(trained(ByChunks(period=2), steps=6), trained("diloco:period=2"), atol=0, rtol=0)
