"""Drawn models and sequences of passes: eden keeps every row and column, and all ways to train have the same one."""

import random
import re
from contextlib import nullcontext
from datetime import timedelta
from math import prod
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.nn.functional import all_reduce
from torch.testing import assert_close

import manyhands
from ddp_scripts import assert_same_bits, listening, wrap
from hosts import on_hosts, own_rank
from manyhands.clusters.processes.means import coded_mean
from manyhands.nodes.compressor import CODED_STEPS
from manyhands.scripts.distribute.auto import choosing
from manyhands.strategies import parse_strategy
from manyhands.strategies.auto import CHOICES, COMPRESSED
from manyhands.strategies.helpers.capabilities import capabilities_of
from manyhands.updates.codes.eden import VARIANCES
from manyhands.utils.errors import RunError, UserError

pytestmark = [pytest.mark.slow, pytest.mark.unix]
SEEDS = (0, 1, 3, 5)
"""one without changes of the gradients, and each number of bits with them; 3 leaves parameters unused"""
TWO_BITS = "all-reduce:compression=eden:2"
CHANGES = ("nothing",) * 5 + ("drop", "zero", "shrink", "drop at one rank", "shrink at one rank")


class Prescribed(nn.Module):
    """Parameters of drawn shapes and layouts. Their gradients have drawn scales, or zeros, in rows and columns."""

    def __init__(self, seed, tensors=5):
        super().__init__()
        draw, generator = random.Random(seed), torch.Generator().manual_seed(seed)
        self.weights, self.scales = nn.ParameterList(), []
        for _ in range(tensors):
            rows, columns = draw.choice([3, 40, 128, 201]), draw.choice([5, 64, 150, 256])
            shape = draw.choice([(rows,), (rows, columns), (rows, columns), (rows, columns // 4, 3, 3)])
            weight = torch.zeros(shape)
            if draw.random() < 0.4:
                weight = weight.to(memory_format=torch.channels_last) if len(shape) > 2 else weight.t().contiguous().t()
            of_rows, of_columns = (
                10 ** (draw.choice([0, 3, 6]) * torch.rand(size, generator=generator) - 3)
                * (torch.rand(size, generator=generator) > 0.1)
                for size in (rows, prod(shape[1:]))
            )
            self.weights.append(weight)
            self.scales.append(of_rows.outer(of_columns).view(shape))

    def forward(self, numbers, unused=()):
        """The gradient is the scales times normal numbers, for which the first sample is the seed."""
        generator = torch.Generator().manual_seed(int(numbers.flatten()[0]))
        gradients = [scale * torch.randn(scale.shape, generator=generator) for scale in self.scales]
        pairs = enumerate(zip(self.weights, gradients, strict=True))
        return sum((weight * gradient).sum() for number, (weight, gradient) in pairs if number not in unused)


def change_gradients(model, change):
    if "one rank" in change and own_rank() != 1:
        return
    if "drop" in change or change == "zero":
        model.zero_grad(set_to_none=change != "zero")
    for weight in model.parameters() if "shrink" in change else ():
        if weight.grad is not None:
            weight.grad *= 0.01


def gradients_in_drawn_passes(seed, way):
    """After each pass outside of no_sync: the gradients, and the passes that they hold with the weight of each."""
    draw, model, seen = random.Random(seed), Prescribed(seed), []
    strategy = f"all-reduce:compression=eden:{[1, 2, 4][seed % 3]}"
    options = {"gradient_as_bucket_view": draw.random() < 0.5, "bucket_cap_mb": draw.choice([None, 1e-4, 100])}
    options["find_unused_parameters"] = leaves_unused = seed % 4 == 3
    if way == "distribute":
        ranks = dist.get_world_size() // 2
        run = manyhands.distribute(model, torch.optim.SGD(model.parameters(), 1), strategy, ranks_per_worker=ranks)
        net = run.model
    else:
        net = wrap(model, strategy if way == "unchanged" else None, **options)
    for number in range(30):
        is_synced = draw.random() < 0.8
        unused = draw.sample(range(5), 2) if leaves_unused else ()
        with nullcontext() if is_synced else net.no_sync():
            net(torch.tensor(100 * number + own_rank()), unused if own_rank() == 1 else ()).backward()
        if is_synced:
            seen.append([weight.grad.clone() for weight in model.parameters()])
        change = draw.choice(CHANGES) if seed % 2 else "nothing"
        if leaves_unused and not is_synced and "drop" in change:  # DDP fails if the parameter then stays unused
            change = "zero"
        change_gradients(model, change)
    if way == "distribute":
        model.zero_grad()
        run.finish()
    return seen


def drawn_passes(seeds):
    dist.init_process_group("gloo")
    said = listening()
    ways = ("PyTorch", "unchanged", "distribute")
    return {(seed, way): gradients_in_drawn_passes(seed, way) for seed in seeds for way in ways}, said()


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    return [rank.result for rank in on_hosts(tmp_path_factory.mktemp("hosts"), drawn_passes, SEEDS)]


def assert_rounded_once(seed, ranks):
    """Each row and column has about the noise of one rounding of all passes so far, however many there are."""
    exact, variance = ranks[0][0][seed, "PyTorch"], VARIANCES[[1, 2, 4][seed % 3]]
    assert_same_bits(*(results[seed, way] for results, _ in ranks for way in ("unchanged", "distribute")))
    scales = Prescribed(seed).scales
    squares = torch.tensor(
        [
            [(one / scale).nan_to_num().square().mean() for one, scale in zip(seen, scales, strict=True)]
            for seen in exact
        ]
    )
    for passes, (ours, theirs) in enumerate(zip(ranks[0][0][seed, "unchanged"], exact, strict=True), 1):
        for number, scale in enumerate(scales):
            assert not ours[number][scale == 0].any()
            errors = ((ours[number] - theirs[number]) / scale).nan_to_num().reshape(len(scale), -1).square()
            sizes = squares[:passes, number]
            assert errors.mean() <= 4 * variance * sizes.max()
            for dimension, length in enumerate(errors.shape):
                assert errors.mean(dimension).max() <= (12 if length >= 32 else 60) * variance * sizes.max()


@pytest.mark.parametrize("seed", SEEDS)
def test_every_row_and_column_is_rounded_once_and_both_scripts_have_the_same_bits(seed, ranks):
    assert_rounded_once(seed, ranks)


def test_no_sync_is_named_once_for_each_run(ranks):
    assert [said.count("no_sync()") for _, said in ranks] == [len(SEEDS), 0]  # those of distribute take no step


def test_hosts_of_two_ranks_round_once_too(tmp_path):
    ranks = [rank.result for rank in on_hosts(tmp_path, drawn_passes, [1], per_host=2)]
    assert_rounded_once(1, ranks)


def accumulates(is_sharded, passes, set_to_none):
    """The error of the last of three gradients, and whether the ranks keep means."""
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    model, exact, inputs = nn.Linear(64, 64), nn.Linear(64, 64), torch.randn(2, passes, 4, 64)
    if is_sharded:
        fully_shard(model, mesh=init_device_mesh("cpu", (2, 1), mesh_dim_names=("hosts", "ranks"))["ranks"])
    optimizer = torch.optim.SGD(model.parameters(), 0)
    run = manyhands.distribute(model, optimizer, "all-reduce:compression=eden:1")
    for _ in range(3):
        optimizer.zero_grad(set_to_none)
        for batch in inputs[own_rank()]:
            run.model(batch).sum().backward()
        optimizer.step()
    (exact(inputs).sum() / 2).backward()
    gradient = model.weight.grad.to_local() if is_sharded else model.weight.grad
    keeps_means = "update/survivors" in run._worker.node.state
    run.finish()
    return float(gradient.dist(exact.weight.grad) / exact.weight.grad.norm()), keeps_means


def accumulates_in_all_ways():
    return {
        case: accumulates(*case) for case in [(False, 1, True), (False, 1, False), (False, 24, True), (True, 24, False)]
    }


def test_only_scripts_that_accumulate_keep_a_copy_also_with_fsdp(tmp_path):
    for (_, passes, _), (error, keeps_means) in on_hosts(tmp_path, accumulates_in_all_ways)[0].result.items():
        assert 0.1 < error < 0.9  # one rounding gives 0.76
        assert keeps_means == (passes > 1)


def masked_model():
    model = Prescribed(3, tensors=12)
    max(model.parameters(), key=torch.numel).register_hook(lambda gradient: gradient.clamp(min=0))
    return model


def one_step_of_scripts():
    weights = []
    for way in ("unchanged", "distribute"):
        optimizer = torch.optim.SGD((model := masked_model()).parameters(), 1)
        run = manyhands.distribute(model, optimizer, TWO_BITS) if way == "distribute" else None
        net = run.model if run else wrap(model, TWO_BITS)
        net(torch.ones(1)).backward()
        optimizer.step()
        if run:
            run.finish()
        weights.append(dict(model.state_dict()))
    return weights


def masked_task():
    samples = torch.ones(2, 1), torch.zeros(2)
    return manyhands.Task(
        model=masked_model,
        train=samples,
        test=samples,
        step=lambda model, batch: model(batch[0]),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), 1),
    )


def test_the_simulation_processes_and_both_scripts_take_the_same_step(tmp_path):
    first, *others = on_hosts(tmp_path, one_step_of_scripts)[0].result
    sent = []
    for cluster in ("simulated", "processes"):
        run = manyhands.Specification(
            task=f"{__file__}:masked_task", strategy=TWO_BITS, workers=2, batch_size=1, epochs=1, cluster=cluster
        )
        folder = manyhands.train(run, out=tmp_path / cluster, quiet=True)
        others.append(load_file(folder / "model.safetensors"))
        sent.append(manyhands.RunView.read(folder).history[-1]["bytes"])
    for other in others:
        assert_close(other, first, atol=0, rtol=1e-6, check_stride=False)
    assert sent[0] == sent[1] < 2 * 4 * sum(map(torch.numel, first.values())) / 8
    assert 0.45 < (max(first.values(), key=torch.numel) == 0).float().mean() < 0.7  # the mask


def drawn_uses_of_buffers(seed, strategy):
    draw, seen = random.Random(seed), []
    torch.manual_seed(own_rank())
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    if seed % 2:
        model.register_buffer("count", torch.zeros(3))
    net, optimizer = wrap(model, strategy), torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(25):
        action, rank = draw.choice(["step", "step", "no_sync", "no_grad", "evaluate", "change"]), draw.randrange(2)
        net.train(action != "evaluate")
        if action == "change":
            for buffer in model.buffers():
                buffer += own_rank() == rank
            continue
        with {"no_sync": net.no_sync, "step": nullcontext}.get(action, torch.no_grad)():
            outputs = net(torch.randn(8, 4))
            if outputs.requires_grad:
                outputs.pow(3).mean().backward()
        if action == "step":
            optimizer.step()
            optimizer.zero_grad()
        seen += [outputs.detach(), *map(torch.clone, model.state_dict().values())]
    return seen


def buffers_with_both_classes():
    return [[drawn_uses_of_buffers(seed, strategy) for strategy in ("all-reduce", None)] for seed in range(8)]


def test_with_exact_gradients_the_buffers_have_the_bits_of_pytorchs_class(tmp_path):
    for rank in on_hosts(tmp_path, buffers_with_both_classes):
        for ours, theirs in rank.result:
            assert_same_bits(ours, theirs)


def accumulates_and_resumes(stop, folder):
    """The weights of a script with a sparse embedding, which accumulates without no_sync."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(1000, 32, sparse=True), nn.Linear(32, 32))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with manyhands.distribute(model, optimizer, TWO_BITS) as run:
        for step in range(run.load(folder), stop):
            optimizer.zero_grad()
            for words in torch.arange(12).view(3, 4) + 20 * step + 500 * own_rank():
                run.model(words).square().mean().backward()
            optimizer.step()
        run.save(folder)
    return dict(model.state_dict())


def whole_and_resumed():
    dist.init_process_group("gloo")
    accumulates_and_resumes(2, "stopped")
    return accumulates_and_resumes(4, "stopped"), accumulates_and_resumes(4, "whole")


def test_a_script_that_accumulates_resumes_bit_for_bit(tmp_path):
    first, second = on_hosts(tmp_path, whole_and_resumed)
    assert_same_bits(*first.result, *second.result)


def accumulates_with_uneven_inputs(strategy):
    net = wrap(model := Prescribed(2), strategy)
    with net.join():
        for number in range(12 + 4 * own_rank()):
            if number % 4 == 0:
                model.zero_grad()
            net(torch.tensor(100 * number + own_rank())).backward()
    return [(weight.grad / scale).nan_to_num() for weight, scale in zip(model.parameters(), model.scales, strict=True)]


def joins_with_both_classes():
    return [accumulates_with_uneven_inputs(strategy) for strategy in (TWO_BITS, None)]


def test_a_rank_that_has_joined_adds_zeros_to_accumulated_gradients(tmp_path):
    _, last = on_hosts(tmp_path, joins_with_both_classes)
    for ours, theirs in zip(*last.result, strict=True):
        assert ours.dist(theirs) <= 0.7 * theirs.norm()


def drops_an_unsynced_pass(strategy):
    net = wrap(model := Prescribed(2), strategy, find_unused_parameters=True)
    for number in range(4):
        (1000 * net(torch.tensor(100 * number + own_rank()))).backward()
    with net.no_sync():
        net(torch.tensor(500 + own_rank())).backward()
    model.zero_grad(set_to_none=False)
    net(torch.tensor(600 + own_rank()), range(4 * own_rank())).backward()
    return [(weight.grad / scale).nan_to_num() for weight, scale in zip(model.parameters(), model.scales, strict=True)]


def drops_with_both_classes():
    return [drops_an_unsynced_pass(strategy) for strategy in (TWO_BITS, None)]


def test_a_cleared_gradient_leaves_no_trace_at_a_rank_that_then_skips_its_parameter(tmp_path):
    for ours, theirs in zip(*on_hosts(tmp_path, drops_with_both_classes)[0].result, strict=True):
        assert ours.dist(theirs) <= 0.7 * theirs.norm()


def skips_a_head_beside_a_collective():
    """The layers' messages do not all have room, and the pass ends with a collective operation too."""
    coded_mean.LEAST_ROOM = 0
    dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    torch.manual_seed(0)
    first, body, head = nn.Linear(8, 512), nn.Sequential(*(nn.Linear(512, 512) for _ in range(8))), nn.Linear(512, 1)
    model = nn.ModuleList([first, body, head])
    optimizer, strategy = torch.optim.SGD(model.parameters(), 0.01), "all-reduce:compression=eden:4"
    with manyhands.distribute(model, optimizer, strategy, ranks_per_worker="host") as run:
        for step in range(4):
            optimizer.zero_grad()
            hidden = body(all_reduce(first(all_reduce(torch.randn(2, 8, requires_grad=True) + own_rank()))))
            run.backward((hidden if (step, own_rank()) == (2, 1) else head(hidden)).square().mean())
            optimizer.step()
        return dict(model.state_dict())


@pytest.mark.parametrize(("disks", "per_host"), [("abc", 1), ("ab", 2)])
def test_a_rank_may_skip_a_head_although_the_backward_pass_has_collectives(disks, per_host, tmp_path):
    ranks = on_hosts(tmp_path, skips_a_head_beside_a_collective, disks=disks, per_host=per_host)
    assert_same_bits(*(rank.result for rank in ranks))


def trains_a_tied_table(is_sparse, strategy):
    torch.manual_seed(0)
    model = nn.Sequential(table := nn.Embedding(100, 32, sparse=is_sparse), nn.Linear(32, 32))
    optimizer = torch.optim.Adam(model.parameters())
    with manyhands.distribute(model, optimizer, strategy) as run:
        for step in range(3):
            optimizer.zero_grad()
            words = torch.arange(4) + 4 * step + 50 * own_rank()
            run.backward(nn.functional.cross_entropy(model(words) @ table.weight.T, words + 1))
            optimizer.step()
    assert table.sparse == is_sparse
    return dict(model.state_dict())


def tied_tables():
    dist.init_process_group("gloo")
    return [[trains_a_tied_table(is_sparse, way) for is_sparse in (True, False)] for way in (TWO_BITS, "all-reduce")]


def test_a_sparse_table_that_is_also_the_output_layer_trains_as_a_dense_one(tmp_path):
    for rank in on_hosts(tmp_path, tied_tables):
        for sparse, dense in rank.result:
            assert_close(sparse, dense)


def trains_a_table(case, strategy=TWO_BITS):
    """The weights, or the error."""
    torch.manual_seed(0)
    table, words = nn.Embedding(100, 32, sparse=case != "functional"), torch.arange(4) + own_rank()
    model = nn.ModuleList([table, layer := nn.Linear(32, 32)])
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    try:
        with manyhands.distribute(model, optimizer, strategy) as run:
            for step in range(5):
                optimizer.zero_grad()
                rows = nn.functional.embedding(words, table.weight, sparse=True)
                if case == "unused" and step >= 2 + own_rank():
                    rows = torch.ones(4, 32)
                run.backward(layer(rows).square().mean() * (torch.nan if (case, step) == ("nan", 2) else 1))
                optimizer.step()
    except (RunError, UserError) as error:
        return f"{type(error).__name__}: {error}"
    return dict(model.state_dict())


def tables_with_eden_and_without():
    dist.init_process_group("gloo")
    return [trains_a_table("used", strategy)["0.weight"] for strategy in (TWO_BITS, "all-reduce")]


def test_a_sparse_table_ends_as_with_exact_gradients(tmp_path):
    for rank in on_hosts(tmp_path, tables_with_eden_and_without):
        assert_close(*rank.result, atol=1e-3, rtol=0)


def test_a_sparse_table_may_be_unused(tmp_path):
    assert_same_bits(*(weights := [rank.result for rank in on_hosts(tmp_path, trains_a_table, "unused")]))
    assert weights[0]["0.weight"].isfinite().all()


@pytest.mark.parametrize(
    ("case", "line"), [("functional", "UserError: .*use sparse=False"), ("nan", "RunError: .*not finite in step 3")]
)
def test_gradients_that_cannot_travel_get_one_clear_line(case, line, tmp_path):
    for rank in on_hosts(tmp_path, trains_a_table, case):
        assert re.match(line, rank.result)


def allowed_with_a_sparse_table():
    with patch.object(choosing, "choose", wraps=choosing.choose) as choose:
        with patch.object(choosing, "MOST_TRIAL_STEPS", choosing.TRIAL_STEPS):
            trains_a_table("used", "auto")
        return choose.call_args.args[0].allowed


def test_under_distribute_auto_keeps_eden_from_sparse_gradients(tmp_path):
    assert on_hosts(tmp_path, allowed_with_a_sparse_table)[0].result == CHOICES - {COMPRESSED}


def counts_while_the_bits_change():
    optimizer = torch.optim.SGD((model := Prescribed(2)).parameters(), 1)
    with manyhands.distribute(model, optimizer, TWO_BITS) as run:
        for bits in (1, 4, 2):
            run.model(torch.ones(1)).backward()
            optimizer.step()
            strategy = parse_strategy(f"all-reduce:compression=eden:{bits}")
            run._worker.step.change_strategy(strategy, capabilities_of(strategy), offloads=False)
        return int(run._worker.node.state[CODED_STEPS])


def test_other_bits_do_not_repeat_the_rotations(tmp_path):
    assert on_hosts(tmp_path, counts_while_the_bits_change)[0].result == 3


def warnings_of_evaluations():
    said, counts = listening(), []
    for strategy, layer in [(TWO_BITS, nn.BatchNorm1d), ("all-reduce", nn.LayerNorm), ("all-reduce", nn.BatchNorm1d)]:
        net = wrap(layer(4), strategy)
        for _ in range(2):
            net(torch.randn(8, 4)).sum().backward()
            with torch.no_grad():
                net(torch.randn(8, 4))
        counts.append(said().count(".module"))
    return counts


def test_an_evaluation_that_sends_buffers_names_the_module_once(tmp_path):
    ranks = on_hosts(tmp_path, warnings_of_evaluations)
    assert [rank.result for rank in ranks] == [[0, 0, 1], [0, 0, 0]]
