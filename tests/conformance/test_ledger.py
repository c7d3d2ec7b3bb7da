"""The bytes and the time on the simulated ledger are those of the formulas."""

import json
from collections.abc import Callable
from math import ceil
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from table import ALIKE_ROUNDS, ON_DATA, SYNCHRONOUS, VARIANTS, Run, specify, task_of, train
from toys import Normed, toy

from manyhands import lab
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.strategies import parse_strategy
from manyhands.trainer.experiment import Experiment
from manyhands.trainer.options.cluster import Simulated
from manyhands.trainer.options.specification import Specification
from manyhands.trainer.runtime import Runtime
from manyhands.updates.compression import CompressionUse
from manyhands.utils import seeds

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("examined_once")]

if TYPE_CHECKING:
    from pool import ProcessPool

WORKERS, SAMPLES = 5, 120
NORM, HEAD = 4 * 8, 8 * 3 + 3
"""numbers of the toy model's norm, batch statistics included, and of its last layer"""
EXPECTED: dict[str, Callable[["Case", int], float]] = {
    "single": lambda case, rank: 0,
    "all-reduce": lambda case, rank: case.steps * case.ring(4 * case.parameters),
    "data-parallel": lambda case, rank: case.steps * (4 * case.parameters if rank else case.scattered),
    "demo": lambda case, rank: case.steps * (WORKERS - 1) * case.blocks_sent(0.01, bits=32),
    "diloco": lambda case, rank: case.averagings * (case.ring(4 * case.parameters) + case.ring(case.rest)),
    "ditto": lambda case, rank: case.model_bytes * case.invitations(rank),
    "eager-diloco": lambda case, rank: (
        (case.averagings - 1) * case.travelled(case.parameters, rank) + case.averagings * case.ring(case.rest)
    ),
    "elastic-averaging": lambda case, rank: case.model_bytes * case.exchanges * (1 if rank == WORKERS else 1 / WORKERS),
    "fedavg": lambda case, rank: case.model_bytes * case.invitations(rank),
    "fedasync": lambda case, rank: case.model_bytes * case.total * (WORKERS if rank == WORKERS else 1),
    "fedbn": lambda case, rank: (case.model_bytes - 4 * NORM) * case.invitations(rank),
    "fedbuff": lambda case, rank: case.model_bytes * case.total * (WORKERS if rank == WORKERS else 1),
    "feddyn": lambda case, rank: case.model_bytes * case.invitations(rank),
    "fednova": lambda case, rank: (case.model_bytes + 4 * (rank < WORKERS)) * case.invitations(rank),
    "fedopt": lambda case, rank: case.model_bytes * case.invitations(rank),
    "alone": lambda case, rank: 0,
    "fedper": lambda case, rank: (case.model_bytes - 4 * HEAD) * case.invitations(rank),
    "fedprox": lambda case, rank: case.model_bytes * case.invitations(rank),
    "fedrep": lambda case, rank: (case.model_bytes - 4 * HEAD) * case.invitations(rank),
    "fedsgd": lambda case, rank: case.model_bytes * case.invitations(rank),
    "gossip": lambda case, rank: case.talk(rank, case.model_bytes),
    "local-sgd": lambda case, rank: case.averagings * case.ring(case.model_bytes),
    "moon": lambda case, rank: case.model_bytes * case.invitations(rank),
    "noloco": lambda case, rank: case.model_bytes * case.meetings(rank),
    "parameter-server": lambda case, rank: (
        case.steps * (WORKERS * case.shard(rank) if rank >= WORKERS else case.model_bytes)
    ),
    "peer-gradients": lambda case, rank: case.steps * (WORKERS - 1) * 4 * case.parameters,
    "pipeline": lambda case, rank: case.steps * case.activations * case.neighbours(rank),
    "post-local-sgd": lambda case, rank: case.post_local,
    "push-sum": lambda case, rank: case.talk(rank, case.model_bytes + 8),
    "scaffold": lambda case, rank: (case.model_bytes + 4 * case.parameters) * case.invitations(rank),
    "slow-momentum": lambda case, rank: case.averagings * case.ring(case.model_bytes),
    "sparse-loco": lambda case, rank: (
        case.averagings * ((WORKERS - 1) * case.blocks_sent(0.02, bits=2) + case.ring(case.rest))
    ),
    "streaming-diloco": lambda case, rank: case.fragments(rank),
    "streaming-sgd": lambda case, rank: (WORKERS - 1) * case.streamed,
    "tensor-parallel": lambda case, rank: case.steps * 2 * case.ring(case.activations),
    "zero": lambda case, rank: case.steps * case.blocks(rank),
}
"""for each strategy the bytes that a node sends in the run; servers have the ranks from WORKERS on"""
BY_CHANCE = {"ad-psgd", "decoupled-diloco"}
"""strategies of which nobody knows before how often they talk"""


class Case:
    """The quantities of a run from which the formulas are made; M = 4 P bytes."""

    def __init__(self, experiment: Experiment) -> None:
        learner = Runtime(experiment).make_learner()
        self.parameters, self.model_bytes = learner.parameters, 4 * (learner.parameters + learner.buffers)
        self.rest = 4 * learner.buffers
        self.strategy: Any = experiment.specification.strategy
        self.total = experiment.specification.total
        self.epoch = experiment.plan.steps_per_epoch
        self.steps = self.total * self.epoch
        self.experiment = experiment

    def ring(self, size: float) -> float:
        return round(2 * (WORKERS - 1) / WORKERS * size)

    @property
    def averagings(self) -> int:
        return len(self.ends(0))

    def ends(self, start: int) -> set[int]:
        """The steps, counted from 1, after which all average their weights, if the first period begins at ``start``."""
        if self.strategy.period == "epoch":
            return {step for step in range(self.epoch, self.steps + 1, self.epoch) if step > start}
        return {*range(start + self.strategy.period, self.steps, self.strategy.period), self.steps}

    def travelled(self, size: int, rank: int) -> int:
        """A worker sends each other worker its part, and then the mean of its own part."""
        own = len(np.array_split(range(size), WORKERS)[rank])
        return 4 * (size - own + (WORKERS - 1) * own)

    def fragments(self, rank: int) -> float:
        """Each fragment leaves once per period, if it still arrives before the end. Statistics follow the first."""
        count, period = self.strategy.fragments, self.epoch if self.strategy.period == "epoch" else self.strategy.period
        sent, overlap = 0.0, min(self.strategy.overlap, max(1, period // count))  # it arrives before the next leaves
        for number, part in enumerate(np.array_split(range(self.parameters), count)):
            first = number * period // count or period
            times = len(range(first, self.steps + 1 - overlap, period))
            sent += times * (self.travelled(len(part), rank) + (0 if number else self.ring(self.rest)))
        return sent

    @property
    def streamed(self) -> int:
        """The toy model is one block of signs. It travels once in each period, and at the end, as do the statistics."""
        period, overlap = self.strategy.period, self.strategy.overlap
        with_signs, with_statistics = self.steps // period, ceil(self.steps / max(period, overlap))
        if self.strategy.reduce == "slices":  # each block gets an answer, and the last answers need their own messages
            with_statistics = ceil(self.steps / max(period * (WORKERS // 2), overlap))
            return 4 * (self.steps + overlap + 1) + 34 * (2 * with_signs + 1) + self.rest * (with_statistics + 1)
        return 4 * (self.steps + 1) + 34 * (with_signs + 1) + self.rest * (with_statistics + 1)

    def meetings(self, rank: int) -> int:
        """How often a worker has a partner: one of the five always stays alone."""
        seed = self.experiment.specification.seed
        orders = [seeds.stream(seed, "pairs", step - 1).permutation(WORKERS).tolist() for step in self.ends(0)]
        return sum(order[-1] != rank for order in orders)

    def blocks_sent(self, share: float, bits: int) -> int:
        """Bytes of the largest numbers of both matrices, and of the norm and the biases together."""
        sizes = (8 * 6, 3 * 8, self.parameters - 8 * 6 - 3 * 8)
        numbers = sum(max(1, round(share * size)) for size in sizes)
        places, eighths = 12 * ceil(numbers / 8), ceil(numbers / 8)
        return places + (8 * len(sizes) + 2 * eighths if bits == 2 else 4 * numbers)

    @property
    def post_local(self) -> float:
        """Gradients up to the switch, where the weights meet once, and weights from then on."""
        switch = round(self.strategy.switch * self.steps)
        together = switch * self.ring(4 * self.parameters) + self.ring(self.model_bytes)
        return together + len(self.ends(switch)) * self.ring(self.model_bytes)

    @property
    def scattered(self) -> float:
        """The root sends weights and eight samples, six features and a target each, to all the others."""
        return (WORKERS - 1) * (self.model_bytes + 8 * (6 * 4 + 8))

    @property
    def exchanges(self) -> int:
        """Of all workers with the centre."""
        return WORKERS * ceil(self.steps / self.strategy.period)

    def shard(self, rank: int) -> int:
        """Bytes of a server's part; the first has the batch statistics too."""
        sizes = [len(part) for part in np.array_split(range(self.parameters), self.strategy.servers)]
        return 4 * sizes[rank - WORKERS] + (self.rest if rank == WORKERS else 0)

    @property
    def activations(self) -> int:
        """Eight numbers for each sample of a step."""
        return WORKERS * 8 * 4 * 8

    def neighbours(self, rank: int) -> int:
        """To how many chunks of a pipeline the chunks of a worker send: to the one before, and to the one after."""
        return 2 * self.strategy.schedule.chunks - (rank == 0) - (rank == WORKERS - 1)

    def blocks(self, rank: int) -> int:
        """Of each block, all shares of its weights but the next worker's, and all of its gradient but this worker's."""
        sent = 0
        for block in Runtime(self.experiment).make_learner().module:
            sizes = [len(part) for part in np.array_split(range(sum(p.numel() for p in block.parameters())), WORKERS)]
            gathers = 2 if self.strategy.stage == 3 else 1
            sent += 4 * (gathers * (sum(sizes) - sizes[(rank + 1) % WORKERS]) + sum(sizes) - sizes[rank])
        return sent

    def talk(self, rank: int, size: int) -> int:
        topology = self.strategy.topology
        return sum(size * len(topology.neighbours(rank, WORKERS, step)) for step in range(self.steps))

    def invitations(self, rank: int) -> int:
        """Rounds in which a worker is in the cohort; for the server the messages that it sends in all."""
        server = Runtime(self.experiment).make_nodes(Runtime(self.experiment).make_learner())(WORKERS)
        size = round(self.strategy.fraction * WORKERS)
        cohorts = [server.choose(server.workers, size, "cohort", number) for number in range(self.total)]
        return size * self.total if rank == WORKERS else sum(rank in cohort for cohort in cohorts)


def case_of(variant: str, folder: Path) -> tuple[Specification, Case, Run]:
    specification, task = specify(variant, WORKERS), task_of(variant, Normed, SAMPLES)
    return specification, Case(lab.prepare(specification, task)), train(specification, task, folder)


def test_every_strategy_states_its_bytes() -> None:
    assert EXPECTED.keys() | BY_CHANCE == {*ON_DATA}


def conserved(run: Run) -> list[int]:
    """What each node sent; all that is sent is received, and the history knows of it."""
    nodes = run.ledger["nodes"]
    sent = [node["bytes_sent"] for node in nodes]
    assert sum(sent) == sum(node["bytes_received"] for node in nodes)
    assert run.history[-1]["bytes"] == sum(sent)
    assert [sum(node["to"].values()) for node in nodes] == sent
    for node in nodes:
        others = [int(rank) for rank in node["to"]]
        assert others == sorted(others)
        assert node["rank"] not in others
        assert all(node["to"].values())
    return sent


COUNTED = [
    *ON_DATA,
    *(variant for variant in VARIANTS if "period=" in variant and "compression=" not in variant),
    *(
        "fedavg:fraction=0.5,local_epochs=2",
        "fedbuff:buffer=2,fraction=0.5,server_lr=0.5",
        "parameter-server:servers=3",
    ),
    *("gossip:topology=star", "push-sum:topology=directed-ring", "pipeline:schedule=interleaved", "zero:stage=3"),
]
"""``test_formulas`` has the other options"""


@pytest.mark.parametrize("variant", COUNTED)
def test_bytes(variant: str, tmp_path: Path) -> None:
    specification, case, run = case_of(variant, tmp_path / "run")
    sent, name = conserved(run), specification.strategy.name
    if name in BY_CHANCE:
        assert sum(sent) % case.model_bytes == 0  # requests and answers are whole vectors, farewells are empty
        assert 0 < sum(sent) <= 2 * case.model_bytes * case.steps * WORKERS
        return
    expected = [EXPECTED[name](case, rank) for rank in range(specification.nodes)]
    if not specification.strategy.order_matters:
        assert sent == expected
    else:  # who sends how often depends on who is fast
        assert sum(sent[:WORKERS]) == pytest.approx(sum(expected[:WORKERS]), rel=1e-12)
        if name == "elastic-averaging":  # each answer is one vector
            assert sent[WORKERS] == expected[WORKERS]
        else:
            assert sent[WORKERS:] == expected[WORKERS:]


@pytest.mark.parametrize(
    ("collective", "expected"),
    [("ring", [4 / 3] * 3), ("star", [2, 1, 1]), ("tree", [2, 1, 1]), ("native", [4 / 3] * 3)],
)
def test_bytes_of_collectives(collective: str, expected: list[float], tmp_path: Path) -> None:
    """In gradients a step, for three workers, who divide the 99 parameters evenly."""
    specification, task = specify(f"all-reduce:collective={collective}", 3), toy(Normed, SAMPLES)
    case = Case(lab.prepare(specification, task))
    assert conserved(train(specification, task, tmp_path / "run")) == [
        round(case.steps * share * 4 * case.parameters) for share in expected
    ]


PAYLOAD: dict[str, Callable[[int], float]] = {
    "bf16": lambda numbers: 2 * numbers,
    "sign": lambda numbers: ceil(numbers / 8) + 4,
    "top-k:20": lambda numbers: 8 * 20,
    "random-k:20": lambda numbers: 4 * 20 + 8,
}


@pytest.mark.parametrize("compression", PAYLOAD)
def test_compressed_messages_are_as_long_as_they_should_be(compression: str, tmp_path: Path) -> None:
    _, case, run = case_of(f"peer-gradients:compression={compression}", tmp_path / "run")
    assert conserved(run) == [case.steps * (WORKERS - 1) * PAYLOAD[compression](case.parameters)] * WORKERS
    _, case, run = case_of(f"parameter-server:compression={compression}", tmp_path / "server")
    payload = PAYLOAD[compression](case.parameters) + case.rest  # batch statistics are sent as they are
    assert conserved(run)[:WORKERS] == [case.steps * payload] * WORKERS


WAITING = [name for name in ON_DATA if name in SYNCHRONOUS and name not in ("single", *ALIKE_ROUNDS)]
WAITING += ["all-reduce:collective=ring", "fedavg:fraction=0.5", "parameter-server:servers=3"]


@pytest.mark.parametrize("variant", WAITING)
def test_fast_workers_wait_for_the_slow_one(variant: str) -> None:
    specification = specify(variant, WORKERS, cluster=Simulated(slow=("1:10",)))
    ledgers = lab.dry_run(
        specification, task=task_of(variant, Normed, SAMPLES)
    ).ledgers  # those of a run: test_variants
    waiting = [ledgers[rank].to_json()["seconds"]["waiting"] for rank in range(WORKERS)]
    if "fraction" not in variant:  # with it the slow one also rests while it is not invited
        assert min(waiting) == waiting[1]
    assert parse_strategy(variant).servers == 0 or max(waiting) > 0


@pytest.mark.parametrize("variant", ["all-reduce", "gossip", "peer-gradients:compression=top-k:9"])
def test_both_clusters_count_the_same_bytes(variant: str, tmp_path: Path, pool: Callable[[int], "ProcessPool"]) -> None:
    """Algorithmic ones and, where messages are the same ones, those predicted on the wire."""
    specification, task = specify(variant, 3), toy(Normed, 48)
    simulated = train(specification, task, tmp_path / "simulated").ledger["nodes"]
    real = pool(3).train(specification, task, tmp_path / "real").ledger["nodes"]
    for line in ("algorithmic", "wire"):
        assert [node["bytes"][line] for node in real] == [node["bytes"][line] for node in simulated]
        assert min(node["bytes"][line]["sent"] for node in real) > 0


def test_a_worker_also_decodes_the_messages_of_all_others(tmp_path: Path) -> None:
    """In each step it compresses its own gradient and adds up those of the others, as long as the profile says."""
    profile = DeviceProfile.load("nominal")
    for workers in (2, 8):
        run = train(specify("all-reduce:compression=top-k:9", workers), toy(Normed), tmp_path / str(workers))
        size = json.loads((run.folder / "run.json").read_text())["model"]["parameters"]
        own, other = (profile.compression_ns("top-k", CompressionUse(kind, size)) for kind in ("mean", "add"))
        step = (own + (workers - 1) * other) / 1e9
        steps = 2 * ceil(240 / (8 * workers))
        assert run.ledger["nodes"][0]["seconds"]["compression"] == pytest.approx(steps * step, rel=1e-3)


def test_compression_costs_time_in_simulation(tmp_path: Path) -> None:
    """Its vector work is booked as such, the rest of the arithmetic is not."""
    seconds = {}
    for compression in ("none", "top-k:20"):
        run = train(specify(f"peer-gradients:compression={compression}", 3), toy(Normed), tmp_path / compression[:3])
        seconds[compression] = run.ledger["nodes"][0]["seconds"]
    assert seconds["none"]["compression"] == 0 < seconds["top-k:20"]["compression"]
    assert seconds["top-k:20"]["compute"] == pytest.approx(seconds["none"]["compute"], rel=1e-3)
