"""What every strategy says that it sends is what the simulated ledger counts, to the byte."""

import pytest
from table import VARIANTS, repeats_options, specify, task_of
from toys import Normed

from manyhands import lab
from manyhands.nodes.accounts.ledger import Ledger
from manyhands.strategies import STRATEGIES, formula, parse_strategy
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.options.traits import traits_of
from manyhands.updates.compression import Uncompressed

pytestmark = pytest.mark.usefixtures("examined_once")

WORKERS, BATCH, SAMPLES = 4, 8, 320
"""of which ten steps make an epoch, so that all that is sent every so many steps fits into it"""
FEATURES = 6
WHOLE = [
    variant
    for variant in VARIANTS
    if isinstance(parse_strategy(variant).compression, Uncompressed)
    and "period=" not in variant
    and not repeats_options(variant)
]
"""variants whose messages are not compressed, and whose periods end when epochs do"""
EXCHANGED = {"pipeline": 3, "pipeline:schedule=gpipe,micro_batches=3": 3, "pipeline:schedule=interleaved": 7}
EXCHANGED |= {"pipeline:schedule=zero-bubble": 3, "tensor-parallel": 1}
"""at how many places of the model, where it has eight numbers for a sample, workers exchange activations"""


def symbols(experiment: Experiment) -> dict[str, float]:
    """What the letters stand for in a run; see `manyhands.strategies.formula.SYMBOLS`."""
    specification, layout = experiment.specification, experiment.layout
    workers, steps = specification.size, experiment.plan.steps_per_epoch
    gradient, statistics = 4 * layout.parameters, 4 * layout.buffers
    common = {"n": workers, "P": gradient + statistics, "G": gradient, "B": statistics, "X": BATCH * (4 * FEATURES + 8)}
    common["A"] = EXCHANGED.get(str(specification.strategy), 0) * workers * BATCH * 4 * 8
    return common | traits_of(specification.strategy).symbols(layout, workers, steps)


def sent(specification: Specification, ledgers: dict[int, Ledger]) -> dict[str, int]:
    """By role the bytes that its nodes sent; the root is the worker that conducts the others."""
    coordinators = specification.strategy.coordinators(range(specification.size), range(0))
    roots = coordinators if len(coordinators) < specification.size else range(0)
    by_role: dict[str, int] = {}
    for rank, ledger in ledgers.items():
        role = "root" if rank in roots else "worker" if rank < specification.size else "server"
        by_role[role] = by_role.get(role, 0) + ledger.bytes_sent
    return by_role


def stated(experiment: Experiment, nodes: int, role: str) -> float:
    """By the formula, of so many nodes of a role."""
    specification, roles = experiment.specification, formula.read(experiment.specification.strategy.sends)
    amounts = roles.get(role, roles["worker"] if role == "root" else [])
    steps = experiment.plan.steps_per_epoch
    return nodes * formula.total(amounts, symbols(experiment), steps=steps, units=specification.total)


@pytest.mark.slow
@pytest.mark.parametrize("variant", WHOLE)
def test_what_is_said_is_what_is_sent(variant: str) -> None:
    """``test_variants`` shows that a dry run has the ledgers of the run."""
    specification, task = specify(variant, WORKERS, batch_size=BATCH), task_of(variant, Normed, SAMPLES)
    experiment = lab.prepare(specification, task)
    found = sent(specification, lab.dry_run(specification, task=task).ledgers)
    roles = formula.read(specification.strategy.sends)
    assert roles.keys() <= found.keys()
    for role, size in found.items():
        nodes = {"worker": specification.size - ("root" in found), "root": 1}.get(role, specification.strategy.servers)
        if formula.is_bound(specification.strategy.sends):
            assert size <= stated(experiment, nodes, role) <= 4 * size
        else:
            assert size == stated(experiment, nodes, role), role


@pytest.mark.parametrize("name", STRATEGIES)
def test_every_strategy_says_it_with_letters_that_are_explained(name: str) -> None:
    strategy = STRATEGIES[name]()
    assert traits_of(strategy).method().keys() == {"about", "paper", "url", "sends"}
    every = dict.fromkeys(formula.SYMBOLS, 1.0)
    amounts = [amount for role in formula.read(strategy.sends).values() for amount in role]
    assert all(amount.bytes(every) >= 0 for amount in amounts)
    assert bool(amounts) == (name not in ("single", "alone"))
