"""``launch --balance``, against a plain loop with the whole batch. The second host is three times slower."""

import time
from itertools import chain, count, pairwise
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.modules._functions import SyncBatchNorm
from torch.testing import assert_close
from torch.utils.data import DataLoader, DistributedSampler

from hosts import on_hosts, own_rank
from manyhands.scripts.distribute.auto import choosing
from manyhands.scripts.distribute.auto.link import WorkersLink
from manyhands.scripts.drop_in.balance.epoch import divide
from manyhands.scripts.drop_in.balance.speeds import Measurement, ShareSearch
from manyhands.scripts.drop_in.replacement import balance_batches, replace_ddp
from manyhands.scripts.job.place import SKIPS_CHECKS
from manyhands.strategies.auto import StrategyChoice

SAMPLES, TOTAL, EPOCHS = range(32 * 17 + 12), 32, 2
DATA = torch.randn(len(SAMPLES), 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
slow = pytest.mark.slow


def new_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 1))


def loss_of(model, indices):
    inputs = DATA[indices].float()
    return (model(inputs) - inputs[:, :1]).square().mean()


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def alone(new_model=new_model):
    model, sampler = new_model(), DistributedSampler(SAMPLES, 1, 0)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for indices in DataLoader(SAMPLES, TOTAL, sampler=sampler):
            loss_of(model, indices).backward()
            optimizer.step()
            optimizer.zero_grad()
    return flat(model)


class Clock:
    """Only samples take time."""

    def __init__(self):
        self.now, ticks = 0, count()
        time.perf_counter_ns = lambda: self.now + next(ticks)

    def work(self, indices):
        self.now += len(indices) * 10**6 * (3 if own_rank() >= dist.get_world_size() / 2 else 1)


def read_ahead(loader):
    return (batch for batch, _ in pairwise(chain(loader, [None])))


def script(habit, shares=(), strategy="all-reduce", new_model=new_model, total=TOTAL):
    replace_ddp(strategy)
    balance_batches(shares)
    dist.init_process_group("gloo")
    rank, size, clock = own_rank(), total // dist.get_world_size(), Clock()
    model = torch.nn.parallel.DistributedDataParallel(new_model())
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    sampler = DistributedSampler(SAMPLES, seed=rank if habit == "own seed" else 0)
    workers = {"num_workers": 1 + rank, "persistent_workers": True} if "workers" in habit else {}
    loader = DataLoader(SAMPLES, size, sampler=sampler, **workers)
    validation = DataLoader(SAMPLES, size, sampler=DistributedSampler(SAMPLES))
    seen, collected = [], 0
    for epoch in range(EPOCHS):
        model.eval()
        assert torch.cat(list(validation)).tolist() == list(validation.sampler)
        if habit == "new loaders":
            loader = DataLoader(list(SAMPLES), size, sampler=sampler)
        model.train(habit != "other modes" or rank == 0)
        sampler.set_epoch(epoch)
        seen.append([])
        for indices in read_ahead(loader) if habit == "reads ahead" else loader:
            if (habit == "skips" and len(indices) != size) or ("skips smaller" in habit and len(indices) < size):
                continue
            clock.work(indices)
            if habit == "talks":
                dist.all_reduce(indices.sum())
            for part in indices.split(8) if habit == "cuts" else [indices]:
                (loss_of(model, part) * (len(part) / size if habit == "sums" else 1)).backward()
            if habit == "collects samples" and (collected := collected + len(indices)) < 2 * size:
                continue
            collected = 0
            if habit == "counts samples":
                optimizer.param_groups[0]["lr"] = len(indices) / 1000
            if habit == "gathers" or (habit == "gathers late" and epoch):
                dist.all_gather([indices.clone(), indices.clone()], indices)
            optimizer.step()
            optimizer.zero_grad()
            seen[-1].append(indices.tolist())
    return flat(model), seen


def check(ranks, sizes, weights):
    for rank, size in zip(ranks, sizes, strict=True):
        assert_close(rank.result[0], weights, atol=1e-6, rtol=0)
        assert len(rank.result[1][-1][0]) == size
    for epoch in range(EPOCHS):
        assert sorted(index for rank in ranks for batch in rank.result[1][epoch] for index in batch) == list(SAMPLES)


@slow
@pytest.mark.parametrize("habit", ["workers", "other modes"])
def test_measured_shares_give_the_weights_of_one_host(habit, tmp_path):
    ranks = on_hosts(tmp_path, script, habit)
    check(ranks, (24, 8), alone())
    assert "--shares 24,8" in ranks[0].printed


@slow
def test_a_script_that_reads_ahead_is_divided_after_it_has_taken_a_short_batch(tmp_path):
    for rank, size in zip(on_hosts(tmp_path, script, "reads ahead"), (24, 8), strict=True):
        weights, (first, second) = rank.result
        assert_close(weights, alone(), atol=1e-6, rtol=0)
        assert (len(first[-2]), len(second[-2])) == (16, size)
        assert rank.printed.count("reads ahead") == 1


def with_auto():
    """The steps after which auto sets a strategy. It wants four bits for equal batches, and two for divided ones."""
    changes, run = [], choosing.StrategyChooser._run

    def choose(conditions):
        strategy = f"all-reduce:compression=eden:{4 if conditions.step_seconds > 0.04 else 2}"
        return StrategyChoice(strategy=strategy, reason="", seconds_per_step=conditions.step_seconds, worth=1)

    def note(chooser, strategy):
        changes.append((chooser._node.done, strategy.rpartition("=")[2]))
        run(chooser, strategy)

    with (
        patch.multiple(choosing, choose=choose, measure_link=lambda *_: WorkersLink(1e4, 0, 0.04)),
        patch.object(choosing.StrategyChooser, "_run", note),
    ):
        script("plain", strategy="auto")
    return changes


@slow
def test_auto_compresses_as_early_as_usual_and_chooses_again_for_the_shares(tmp_path):
    for rank in on_hosts(tmp_path, with_auto):
        assert rank.result == [(4, "eden:4"), (10, "eden:2")]
        assert rank.printed.count("auto chose") == 1


@slow
def test_four_hosts_divide_their_batches_with_slices(tmp_path):
    strategy = "all-reduce:compression=eden:4,reduce=slices"
    ranks = on_hosts(tmp_path, script, "plain", (), strategy, disks="abcd")
    check(ranks, (12, 12, 4, 4), weights := ranks[0].result[0])
    assert weights.dist(alone()) < 0.05 * flat(new_model()).dist(alone())


@slow
def test_stated_shares_hold_from_the_first_batch_for_all_ranks_of_a_host(tmp_path):
    ranks = on_hosts(tmp_path, script, "new loaders", (3, 5), per_host=2)
    check(ranks, (6, 6, 10, 10), alone())
    assert max(len(batch) for epoch in ranks[0].result[1] for batch in epoch) == 6


@slow
@pytest.mark.parametrize("strategy", ["streaming-sgd", "all-reduce:compression=eden:2"])
def test_other_strategies_end_near_one_host(strategy, tmp_path):
    ranks = on_hosts(tmp_path, script, "plain", (), strategy)
    check(ranks, (24, 8), weights := ranks[0].result[0])
    assert weights.dist(alone()) < 0.3 * flat(new_model()).dist(alone())


@slow
@pytest.mark.parametrize(
    ("habit", "reason"), [("gathers", "all_gather at test_balance.py:"), ("own seed", "different seeds")]
)
def test_where_it_cannot_apply_the_batches_stay(habit, reason, tmp_path):
    for rank in on_hosts(tmp_path, script, habit):
        assert {len(batch) for epoch in rank.result[1] for batch in epoch[:-1]} == {16}
        assert reason in rank.printed
        assert "weight=" in rank.printed


@slow
@pytest.mark.parametrize(
    ("habit", "shares"),
    [("gathers", (3, 1)), ("gathers late", ()), ("cuts", (3, 1)), ("counts samples", ()), ("collects samples", ())],
)
def test_where_that_shows_too_late_the_script_stops_with_one_line(habit, shares, tmp_path):
    for rank in on_hosts(tmp_path, script, habit, shares):
        assert rank.status == 1
        assert "weight=" in rank.printed
        assert "Traceback" not in rank.printed


@slow
@pytest.mark.parametrize("shares", [(), (3, 1)])
def test_a_summed_loss_stops_the_script(shares, tmp_path):
    for rank in on_hosts(tmp_path, script, "sums", shares):
        assert rank.status == 1
        assert "like a sum" in rank.printed
        assert "--skip-checks" in rank.printed


@slow
@pytest.mark.parametrize("shares", [(), (3, 1)])
def test_without_checks_a_summed_loss_loses_only_measured_shares(shares, tmp_path, monkeypatch):
    monkeypatch.setenv(SKIPS_CHECKS, "1")
    for rank, stated in zip(on_hosts(tmp_path, script, "sums", shares), (24, 8), strict=True):
        assert len(rank.result[1][-1][-2]) == (stated if shares else 16)
        assert rank.printed.count("like a sum") == 1


@slow
def test_stated_shares_end_with_the_first_step_that_breaks_a_rule(tmp_path):
    for rank, stated in zip(on_hosts(tmp_path, script, "talks", (3, 1)), (24, 8), strict=True):
        first, second = ([len(batch) for batch in epoch[:-1]] for epoch in rank.result[1])
        assert first + second == [stated] + 33 * [16]
        assert rank.printed.count("It gets equal batches") == 1


class OfImages(nn.Module):
    """Takes a tuple of samples, as a detector gets them from ``zip(*batch)``."""

    def __init__(self):
        super().__init__()
        self.layers = new_model()

    def forward(self, images):
        return self.layers(torch.stack(images))


def with_images_in_a_tuple():
    def loss_of_tuple(model, indices):
        inputs = DATA[indices].float()
        return (model(tuple(inputs)) - inputs[:, :1]).square().mean()

    with patch.dict(globals(), loss_of=loss_of_tuple):
        return script("plain", new_model=OfImages)


@slow
def test_a_model_that_takes_a_tuple_of_samples_is_balanced(tmp_path):
    check(on_hosts(tmp_path, with_images_in_a_tuple), (24, 8), alone())


@slow
def test_a_script_that_skips_small_batches_loses_one_although_its_workers_have_more(tmp_path):
    for number, rank in enumerate(on_hosts(tmp_path, script, "skips smaller, with workers")):
        sampler = DistributedSampler(SAMPLES, 2, number)
        usual = [indices.tolist() for indices in DataLoader(SAMPLES, 16, sampler=sampler, drop_last=True)]
        assert rank.result[1][0] == usual[:10] + usual[11:]
        assert "has skipped 1 of its batches" in rank.printed


@slow
def test_a_script_that_would_lose_its_training_stops(tmp_path):
    slower = on_hosts(tmp_path, script, "skips", (3, 1))[1]
    assert slower.status == 1
    assert "drop_last=True" in slower.printed
    assert "Traceback" not in slower.printed


class SyncedNorm(nn.BatchNorm1d):
    """PyTorch's function for SyncBatchNorm, whose layer and kernels need a GPU."""

    def forward(self, inputs):
        statistics = self.running_mean, self.running_var, self.eps, self.momentum
        return SyncBatchNorm.apply(inputs, self.weight, self.bias, *statistics, dist.group.WORLD, 2)


def emulate_norm_kernels():
    def combine(inputs, means, scales, running_mean, running_var, momentum, eps, counts):
        shares = (counts / counts.sum())[:, None]
        mean = (shares * means).sum(0)
        return mean, (shares * (scales**-2 + (means - mean) ** 2)).sum(0).rsqrt()

    def reduce(slopes, inputs, mean, scale, *_):
        moments = (slopes * (inputs - mean)).sum(0)
        return slopes.sum(0), moments, moments * scale, slopes.sum(0)

    def backward(slopes, inputs, mean, scale, weight, sums, moments, counts):
        return weight * scale * (slopes - (sums + (inputs - mean) * scale**2 * moments) / counts.sum())

    torch.batch_norm_stats = lambda inputs, eps: (inputs.mean(0), (inputs.var(0, correction=0) + eps).rsqrt())
    torch.batch_norm_elemt = lambda inputs, weight, bias, mean, scale, _: (inputs - mean) * scale * weight + bias
    torch.batch_norm_gather_stats_with_counts = combine
    torch.batch_norm_backward_reduce, torch.batch_norm_backward_elemt = reduce, backward


def normed_model(norm=nn.BatchNorm1d):
    return new_model().insert(1, norm(8))


def with_synced_norm():
    emulate_norm_kernels()
    return script("plain", (3, 1), new_model=lambda: normed_model(SyncedNorm))


@slow
def test_sync_batch_norm_gives_the_weights_of_one_host(tmp_path, monkeypatch):
    monkeypatch.setenv(SKIPS_CHECKS, "1")  # its stand-in counts as a batch norm that gets too few samples
    ranks = on_hosts(tmp_path, with_synced_norm)
    check(ranks, (24, 8), alone(normed_model))
    assert "all_reduce" not in ranks[0].printed


def with_batch_norm():
    return script("plain", new_model=normed_model, total=40)


@slow
def test_batch_norm_keeps_16_samples(tmp_path):
    assert [len(rank.result[1][-1][0]) for rank in on_hosts(tmp_path, with_batch_norm)] == [24, 16]


def with_lightning():
    replace_ddp("all-reduce")
    balance_batches(())
    import lightning
    from lightning.pytorch.plugins.environments import TorchElasticEnvironment

    clock, seen = Clock(), [[] for _ in range(EPOCHS)]

    class Module(lightning.LightningModule):
        def training_step(self, indices, _):
            clock.work(indices)
            seen[self.current_epoch].append(indices.tolist())
            self.log("loss", loss := loss_of(self.model, indices), on_step=False, on_epoch=True, sync_dist=True)
            return loss

        def validation_step(self, indices, _):
            assert self.all_gather(indices).shape == (2, 16)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module = Module()
    module.model = new_model()
    trainer = lightning.Trainer(
        strategy="ddp", devices=1, num_nodes=2, max_epochs=EPOCHS, logger=False, plugins=TorchElasticEnvironment()
    )
    trainer.fit(module, DataLoader(SAMPLES, 16, shuffle=True), DataLoader(range(64), 16))
    return flat(module), seen


@slow
@pytest.mark.needs("lightning")
def test_lightning_gives_the_weights_of_one_host(tmp_path):
    check(on_hosts(tmp_path, with_lightning), (24, 8), alone())


def test_every_rank_has_a_part_of_a_short_batch():
    assert divide(2, (30, 2), least=2) == (1, 1)
    assert divide(6, (30, 2), least=2) == (4, 2)
    assert divide(20, (3, 1)) == (15, 5)


def searched(fixed, per_sample, batch_size=128, waits=lambda sizes: 0):
    """The sizes after each of eight meetings, for hosts with these costs."""
    search, path = ShareSearch(len(fixed)), [(batch_size,) * len(fixed)]
    for _ in range(8):
        busy = [first + each * size for first, each, size in zip(fixed, per_sample, path[-1], strict=True)]
        path.append(search.next_sizes(Measurement(path[-1], busy, max(busy) + waits(path[-1])), least=2))
    return path[1:]


def test_noise_does_not_change_the_shares():
    assert set(searched([0, 0], [1, 1.15])) == {(128, 128)}


def test_proportional_costs_need_one_change():
    assert set(searched([0, 0], [1, 2.5])) == {(184, 72)}
    assert set(searched([0] * 8, [1, 1, 1, 2, 2, 2, 4, 4], 40)) == {(64, 64, 64, 32, 32, 32, 16, 16)}


def test_fixed_costs_are_fitted_from_the_first_trial():
    assert set(searched([100, 100], [1, 3])[1:]) == {(192, 64)}


def test_the_fit_of_a_trial_corrects_even_a_small_error():
    assert searched([3, 3], [0.6, 1.5], 120)[:2] == [(170, 70), (172, 68)]


def test_hosts_with_a_fixed_step_time_return_to_equal_batches_for_good():
    assert searched([60, 30], [0, 0]) == [(86, 170)] + 7 * [(128, 128)]


def test_shares_that_shorten_only_the_computing_are_undone():
    assert searched([0, 0], [1, 3], waits=lambda sizes: 4 * sizes[0])[:2] == [(192, 64), (128, 128)]
