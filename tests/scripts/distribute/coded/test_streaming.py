"""What streaming-sgd promises a script."""

import json
from copy import deepcopy
from math import inf
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector

from emulated_gpu import CAN_REGISTER, emulated_gpu
from hosts import LivingHosts, on_hosts, own_rank
from manyhands import distribute
from manyhands.clusters.processes.means import background_swap
from manyhands.clusters.processes.wire import Wire
from manyhands.scripts.distribute.steps.compensated import CompensatedVector
from manyhands.scripts.distribute.steps.flat import FlatVector


def launched(test):
    return pytest.mark.slow(pytest.mark.unix(test))


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with LivingHosts(tmp_path_factory.mktemp("hosts")) as living:
        yield living


class Tagger(nn.Module):
    """Has rows that no worker uses, a pruned layer, batch statistics, a large constant and a counter."""

    def __init__(self):
        super().__init__()
        self.table, self.pruned, self.norm = nn.Embedding(90, 10), nn.Linear(10, 30, bias=False), nn.BatchNorm1d(30)
        self.register_buffer("mask", torch.rand(30, 10) < 0.5)
        self.register_buffer("constant", torch.rand(100_000))
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, tokens):
        self.seen += self.training * (1 + 2 * own_rank())
        return self.norm(self.table(tokens) @ (self.pruned.weight * self.mask).T)


def step(run, optimizer):
    optimizer.zero_grad()
    tokens = 6 * torch.randint(15, (8,)) + own_rank()
    nn.functional.cross_entropy(run.model(tokens), tokens % 30).backward()
    optimizer.step()


def untrained():
    torch.manual_seed(0)
    return Tagger()


def start(strategy, **options):
    model = untrained()
    optimizer = torch.optim.Adam(model.parameters(), 0.02)
    run = distribute(model, optimizer, strategy, **options)
    torch.manual_seed(own_rank())
    return model, optimizer, run


def evaluate_often(strategy):
    model, optimizer, run = start(strategy, out="run")
    states = [deepcopy(model.state_dict())]
    for number in range(1, 41):
        step(run, optimizer)
        if number % 7 == 0:
            with run.averaged():
                states.append(deepcopy(model.state_dict()))
    run.finish()
    ledger = json.loads(Path("run/ledger.json").read_text())["nodes"][0] if own_rank() == 0 else None
    return [*states, model.state_dict()], ledger


@launched
@pytest.mark.parametrize(
    "strategy",
    ["streaming-sgd", "streaming-sgd:period=3,overlap=4,outer_lr=1.2", "streaming-sgd:period=2,reduce=slices"],
)
def test_all_ranks_have_the_same_weights_without_sending_them(hosts, tmp_path, strategy):
    (states, ledger), (others, _) = hosts.call(tmp_path, evaluate_often, strategy)
    torch.testing.assert_close(states, others, rtol=0, atol=0)
    first, *_, evaluated, last = states
    is_used = torch.arange(90) % 6 < 2
    for state in (evaluated, last):
        assert (state["table.weight"] != first["table.weight"]).any(1).equal(is_used)
        assert not (state["pruned.weight"] != first["pruned.weight"])[~first["mask"]].any()
        assert state["constant"].equal(first["constant"])
        assert not state["norm.running_var"].equal(first["norm.running_var"])
    assert last["seen"] == 2 * 40
    assert ledger["bytes_sent"] < first["constant"].nbytes / 3


def step_ahead():
    """The second rank takes no further step until the first has taken as many as the overlap allows."""
    _, optimizer, run = start("streaming-sgd:overlap=5")
    for number in range(30):
        if number == (27, 22)[own_rank()]:
            dist.barrier()
        step(run, optimizer)
    run.finish()
    return parameters_to_vector(run.model.parameters())


@launched
def test_a_worker_does_not_wait_for_one_that_is_some_steps_behind(hosts, tmp_path):
    first, second = hosts.call(tmp_path, step_ahead)
    assert first.equal(second)


def log_metrics(*, gathers):
    """The last weights, and the messages that have left when each forward pass has ended."""
    model, optimizer, run = start("streaming-sgd")
    counts = []
    with (
        patch.object(background_swap, "LONGEST_HOLD", 600),
        patch.object(Wire, "start_swap", autospec=True, side_effect=Wire.start_swap) as start_swap,
    ):
        for _ in range(25):
            optimizer.zero_grad()
            loss = run.model(torch.randint(90, (8,)))[0].sum()
            if gathers:
                dist.all_reduce(loss.detach().clone())
            counts.append(start_swap.call_count)
            loss.backward()
            optimizer.step()
        run.finish()
    return parameters_to_vector(model.parameters()), counts


def with_and_without_metrics():
    return log_metrics(gathers=True), log_metrics(gathers=False)


@launched
def test_messages_keep_out_of_the_way_of_a_scripts_collectives_and_the_weights_stay_the_same(hosts, tmp_path):
    for (weights, counts), (expected, usual_counts) in hosts.call(tmp_path, with_and_without_metrics):
        assert weights.equal(expected)
        assert (counts[-2:], usual_counts[-2:]) == ([22, 23], [23, 24])


def roll_back(strategy):
    model, optimizer, run = start(strategy)
    first = deepcopy(model.state_dict())
    for _ in range(9):
        step(run, optimizer)
    model.load_state_dict(first)
    optimizer.param_groups[0]["lr"] = 0
    step(run, optimizer)
    with run.averaged():
        shared = parameters_to_vector(model.parameters())
    run.finish()
    return shared, parameters_to_vector(model.parameters()), parameters_to_vector(untrained().parameters())


@launched
@pytest.mark.parametrize("strategy", ["streaming-sgd", "streaming-sgd:reduce=slices"])
def test_messages_that_are_under_way_do_not_change_loaded_weights(hosts, tmp_path, strategy):
    for shared, last, loaded in hosts.call(tmp_path, roll_back, strategy):
        assert shared.equal(loaded)
        assert last.equal(loaded)


def creep(dtype):
    """One worker moves each weight by a unit in the last place in every fourth step; the other stands still."""
    model = nn.Linear(1000, 1, bias=False).to(dtype)
    nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 2**-7)
    with distribute(model, optimizer, "streaming-sgd") as run:
        for number in range(120):
            optimizer.zero_grad()
            moves = (torch.arange(1000) % 4 == number % 4) & (own_rank() == 0)
            (-run.model(moves.to(dtype))).backward()
            optimizer.step()
        kept = sum(tensor.nbytes for tensor in run._node.state.values())
    return model.weight.detach().float(), kept


@launched
@pytest.mark.parametrize(("dtype", "size"), [(torch.float32, 4), (torch.bfloat16, 5)])
def test_weights_of_16_bits_move_as_far_as_others(hosts, tmp_path, dtype, size):
    (weights, kept), _ = hosts.call(tmp_path, creep, dtype)
    assert float(weights.mean()) == pytest.approx(1 + 30 / 2 * 2**-7, abs=2**-7)
    assert kept == size * 1000


def test_a_compensated_vector_adds_up_what_rounding_would_lose():
    weights = torch.tensor([1.0, -0.02, 0.0], dtype=torch.bfloat16)
    vector = CompensatedVector(FlatVector([weights], [[0]]), torch.zeros(3, dtype=torch.int8))
    expected = weights.float() + 0.1
    for _ in range(100):
        vector[0:3] = vector[0:3] + 0.001
    torch.testing.assert_close(vector[0:3], expected, rtol=2e-3, atol=0)


def diverge():
    model, optimizer, run = start("streaming-sgd")
    for number in range(12):
        if number == 5 and own_rank() == 1:
            model.norm.bias.register_hook(lambda gradient: gradient + inf)
        step(run, optimizer)
    own = deepcopy(model.state_dict())
    run.finish()
    return own, model.state_dict()


@launched
def test_an_overflow_at_one_worker_reaches_no_other(hosts, tmp_path):
    (own, last), (ruined, _) = hosts.call(tmp_path, diverge)
    assert ruined["norm.bias"].isnan().all()
    assert all(tensor.isfinite().all() for tensor in (*own.values(), *last.values()))


def train_on(device, dtype, reduce, folder, gpu=None):
    """Returns the last state, and where the steps have waited for the GPU."""
    model, waits = untrained().to(device, dtype), set()
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    batches = (torch.arange(96).view(12, 8) * (7 + own_rank()) % 90).to(device)
    with distribute(model, optimizer, f"streaming-sgd:period=2,overlap=3,outer_lr=1.2,reduce={reduce}") as run:
        for number, tokens in enumerate(batches):
            before = gpu and gpu.waits.copy()
            optimizer.zero_grad()
            run.model(tokens)[0].sum().backward()
            optimizer.step()
            if gpu and number in (8, 9, 10):  # the status line times the next one
                waits |= set(gpu.waits - before)
            if number == 5:
                run.save(folder)
                run.load(folder)
    return {name: tensor.cpu() for name, tensor in model.state_dict().items()}, waits


def on_processor_and_gpu(dtype, reduce):
    expected, _ = train_on("cpu", dtype, reduce, "saved")
    with emulated_gpu() as gpu:
        found, waits = train_on(gpu.device, dtype, reduce, "saved on the GPU", gpu)
    return expected, found, waits, list(gpu.faults)


@launched
@pytest.mark.skipif(not CAN_REGISTER, reason="needs the emulated GPU")
@pytest.mark.parametrize(
    ("dtype", "reduce"), [(torch.float32, "gather"), (torch.bfloat16, "gather"), (torch.float32, "slices")]
)
def test_a_gpu_gives_the_weights_of_the_processor_and_no_exchange_waits_for_it(tmp_path, dtype, reduce):
    expected, found, waits, faults = on_hosts(tmp_path, on_processor_and_gpu, dtype, reduce)[0].result
    assert not faults
    torch.testing.assert_close(found, expected)
    assert not [wait for wait in waits if "probes.py" not in wait]


def calibrate():
    """Each rank sets a buffer before the first step, and another one after the last."""
    model, optimizer, run = start("streaming-sgd")
    model.constant[0] = own_rank()
    for _ in range(5):
        step(run, optimizer)
    with run.averaged():
        early = float(model.constant[0])
    run.finish()
    model, optimizer, run = start("streaming-sgd")
    for _ in range(5):
        step(run, optimizer)
    model.constant[0] = 7
    run.finish()
    return early, float(model.constant[0])


@launched
def test_buffers_that_the_script_sets_outside_of_the_steps_get_their_mean(hosts, tmp_path):
    assert hosts.call(tmp_path, calibrate) == [(0.5, 7), (0.5, 7)]


def overflow_statistics(ruined):
    model, optimizer, run = start("streaming-sgd")
    for _ in range(5):
        step(run, optimizer)
        if own_rank() == ruined:
            model.norm.running_var.fill_(inf)
    own = model.norm.running_var.clone()
    run.finish()
    return own, model.norm.running_var


@launched
@pytest.mark.parametrize("ruined", [0, 1])
def test_statistics_that_overflow_at_one_worker_come_from_the_others(hosts, tmp_path, ruined):
    results = hosts.call(tmp_path, overflow_statistics, ruined)
    healthy, _ = results[1 - ruined]
    assert all(last.equal(healthy) for _, last in results)


def train_with_empty_slices():
    """One rank of a worker has a block of weights, and the other has two."""
    torch.manual_seed(0)
    model = nn.Linear(512, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    torch.manual_seed(own_rank())
    with distribute(model, optimizer, "streaming-sgd:period=2", ranks_per_worker=2) as run:
        for _ in range(6):
            optimizer.zero_grad()
            run.model(torch.randn(512)).backward()
            optimizer.step()
    return parameters_to_vector(model.parameters())


@launched
def test_the_ranks_of_a_worker_stay_together_if_a_slice_is_empty_at_one(tmp_path):
    first, *others = on_hosts(tmp_path, train_with_empty_slices, per_host=2)
    assert all(other.result.equal(first.result) for other in others)
