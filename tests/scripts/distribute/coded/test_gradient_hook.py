"""With compressed gradients, an unchanged script keeps one model, whatever habits it combines."""

import random
from contextlib import nullcontext
from copy import deepcopy
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.optim import ZeroRedundancyOptimizer

from ddp_scripts import adam, assert_same_bits, bits, listening, loss_of, needs_torch, network, step, wrap
from hosts import on_hosts, own_rank
from manyhands import RunView
from manyhands.scripts.drop_in.training import DropInTraining

pytestmark = [pytest.mark.slow, pytest.mark.unix]
TWO_BITS = "all-reduce:compression=eden:2"
HABITS = (
    *("autocast", "pseudo-labels", "layer outside", "channels_last", "no_sync", "two backward passes", "clipping"),
    *("overflow", "bucket views", "small buckets", "unused layer", "validation", "gathering", "copy", "bf16", "ZeRO"),
)
COMBINATIONS = [sorted(random.Random(seed).sample(HABITS, 9)) for seed in range(6)]
COMBINATIONS += [["small buckets", "static graph"], ["compiled"], ["divided Muon", "no_sync"]]
USED_ROWS = 6


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(2, 32, 2), nn.Flatten())
        self.words = nn.Embedding(50, 32)
        self.head = nn.Sequential(nn.BatchNorm1d(32), nn.Linear(32, 1))

    def forward(self, images, words, features=None):
        features = self.stem(images) if features is None else features
        return self.head(features + self.words(words)).flatten().float()


def loss_with(habits, net):
    images, words = torch.randn(64, 2, 2, 2), torch.randint(USED_ROWS, (64,))
    targets = images[:, 0, 0].sum(1) + words % 2
    images = images.to(net.module.words.weight.dtype)
    with torch.autocast("cpu", enabled="autocast" in habits):
        if "pseudo-labels" in habits:
            with torch.no_grad():
                targets = targets.lerp(net(images, words), 0.1)
        outputs = net(images, words, net.module.stem(images) if "layer outside" in habits else None)
    if "gathering" in habits:
        dist.all_gather([torch.empty(64) for _ in range(dist.get_world_size())], outputs.detach())
    return (outputs - targets).square().mean()


def train_with(habits, strategy):
    """All weights, gradients and states after each step, the last losses, and the scaler's factor."""
    torch.manual_seed(own_rank())
    model = Net()
    if "unused layer" in habits:
        model.unused = nn.Linear(3, 3)
    if "bf16" in habits:
        model.bfloat16()
    net = wrap(
        model,
        strategy,
        gradient_as_bucket_view="bucket views" in habits,
        find_unused_parameters="unused layer" in habits,
        static_graph="static graph" in habits,
        bucket_cap_mb=1e-4 if "small buckets" in habits else None,
    )
    if "channels_last" in habits:
        net.to(memory_format=torch.channels_last)
    if "compiled" in habits:
        net = torch.compile(net, backend="eager")
    optimizer = adam(model)
    if "ZeRO" in habits:
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.02)
    if "divided Muon" in habits:  # one rank updates a matrix, and sends it to the others
        matrix = model.head[1].weight
        optimizer = torch.optim.Adam([parameter for parameter in model.parameters() if parameter is not matrix], 0.02)
        muon = torch.optim.Muon([matrix], lr=0.02 * own_rank())
        optimizer.register_step_post_hook(lambda *_: (muon.step(), muon.zero_grad(), dist.broadcast(matrix.data, 1)))
    scaler = torch.GradScaler("cpu", enabled="overflow" in habits)
    unused_rows, seen, losses = model.words.weight[USED_ROWS:].clone(), [], []
    for number in range(30):
        optimizer.zero_grad()
        if "no_sync" in habits or "two backward passes" in habits:
            with net.no_sync() if "no_sync" in habits else nullcontext():
                scaler.scale(loss_with(habits, net)).backward()
        loss = loss_with(habits, net)
        overflows = "overflow" in habits and (number, own_rank()) == (3, 1)
        scaler.scale(loss * (torch.inf if overflows else 1)).backward()
        if "clipping" in habits:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1)
        scaler.step(optimizer)
        scaler.update()
        tensors = [parameter.grad for parameter in model.parameters() if parameter.grad is not None]
        tensors += [tensor for state in optimizer.state.values() for tensor in state.values()]
        seen += [bits(model), *(tensor.flatten().double().nan_to_num() for tensor in tensors)]
        losses.append(loss.item())
        if "validation" in habits and number == 10:
            loss_with(habits, net)
        if "copy" in habits and number == 10:
            deepcopy(net)
    assert model.words.weight[USED_ROWS:].equal(unused_rows)
    assert "unused layer" not in habits or model.unused.weight.grad is None
    return torch.cat(seen), sum(losses[-5:]) / 5, scaler.get_scale()


def gradient_of(strategy, *, is_sparse=False):
    """Of an embedding that needs several messages."""
    torch.manual_seed(own_rank())
    net = wrap(nn.Embedding(500, 64, sparse=is_sparse), strategy)
    with patch("manyhands.updates.chunks.GPU_CHUNK", 6400):
        (net(torch.arange(500)) * torch.randn(500, 64)).sum().backward()
    return net.module.weight.grad.to_dense()


def gradient_of_unlike_features(strategy):
    """Their scales span six powers of ten, and the first one is always zero."""
    torch.manual_seed(own_rank())
    net, scales = wrap(nn.Linear(20, 400), strategy), torch.logspace(-3, 3, 20) * (torch.arange(20) > 0)
    (net(torch.randn(64, 20) * scales) * torch.randn(64, 400)).sum().backward()
    return net.module.weight.grad


def has_a_large_buffer():
    """Its last value, the bytes of buffers in each step, and what was said. Rank 0 changes it before the third."""
    model, said, sent = network(has_statistics=False), listening(), []
    model.register_buffer("mask", torch.zeros(100, 100))
    net, optimizer = wrap(model, TWO_BITS), adam(model)
    for number in range(4):
        model.mask += (number, own_rank()) == (2, 0)
        with patch.object(dist, "_broadcast_coalesced", wraps=dist._broadcast_coalesced) as broadcast:
            step(net, optimizer)
        sent.append(sum(tensor.nbytes for call in broadcast.call_args_list for tensor in call.args[1]))
    return float(model.mask.mean()), sent, said()


def changes_a_buffer_late():
    """For each pass, the buffer that it has used, and whether it has waited for rank 0; and what was said."""
    model, said, seen = network(), listening(), []
    model.register_buffer("shift", torch.zeros(3))
    net, optimizer = wrap(model, TWO_BITS), adam(model)
    model.register_forward_pre_hook(lambda *_: seen.append([int(model.shift[0])]))
    for number in range(9):
        model.shift += number == 5 or (number, own_rank()) == (7, 0)
        with patch.object(dist, "_broadcast_coalesced", wraps=dist._broadcast_coalesced) as broadcast:
            step(net, optimizer)
        seen[-1].append(broadcast.call_count)
    return seen, said(), dict(model.state_dict())


def registers_a_hook_late():
    net, calls = wrap(model := network(), TWO_BITS), []
    step(net, optimizer := adam(model))
    net.register_comm_hook(None, lambda state, bucket: calls.append(1) or allreduce_hook(state, bucket))
    step(net, optimizer)
    return calls


def masks_gradients():
    """The gradients under a first and a later mask, and what was said."""
    net, said = wrap(model := network(), TWO_BITS), listening()
    model[0].weight.register_hook(torch.tril)
    step(net, optimizer := adam(model))
    model[-1].weight.register_hook(torch.tril)
    step(net, optimizer)
    return model[0].weight.grad, model[-1].weight.grad, said()


def gradients_of_interleaved_models():
    torch.manual_seed(own_rank())
    first, second = (wrap(network(), TWO_BITS, bucket_cap_mb=1e-5) for _ in range(2))
    seen = []
    for _ in range(10):
        pairs = list(zip(first.parameters(), second.parameters(), strict=True))
        penalty = sum((one - other).square().sum() for one, other in pairs)
        (penalty + loss_of(first) + loss_of(second)).backward()
        seen += [parameter.grad.flatten().clone() for pair in pairs for parameter in pair]
    return torch.cat(seen)


def writes_a_folder():
    net, said = wrap(nn.Linear(128, 100, bias=False), TWO_BITS, out="run"), listening()
    for _ in range(10):
        net(torch.ones(4, 128) + own_rank()).sum().backward()
    DropInTraining.running[-1].end()
    return said(), own_rank() == 0 and RunView.read("run").history[-1]["step"]


FEATURES = ["LBFGS", "join()", "share their memory", "quantization", "communication hook"]


def everything(combinations, features):
    results = {"gradients": [gradient_of(strategy) for strategy in (TWO_BITS, None)]}
    results["sparse"] = [gradient_of(strategy, is_sparse=True) for strategy in (TWO_BITS, None)]
    results["unlike"] = [gradient_of_unlike_features(strategy) for strategy in (TWO_BITS, None)]
    results["two models"] = gradients_of_interleaved_models()
    results["buffer"], results["late buffer"] = has_a_large_buffer(), changes_a_buffer_late()
    for habits in combinations:
        results[str(habits)] = [train_with(habits, strategy) for strategy in (TWO_BITS, None)]
    for feature in features:
        results[feature] = [needs_torch(feature, strategy) for strategy in (TWO_BITS, None)]
    return results | {"late hook": registers_a_hook_late(), "mask": masks_gradients(), "folder": writes_a_folder()}


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("hosts")
    return [rank.result for rank in on_hosts(folder, everything, COMBINATIONS, FEATURES)]


def assert_one_model_that_learns_as_with_ddp(habits, ranks):
    assert_same_bits(*(rank[str(habits)][0][0] for rank in ranks))
    (_, loss, scale), (_, loss_of_ddp, scale_of_ddp) = ranks[0][str(habits)]
    assert loss != loss_of_ddp
    assert loss < 1.3 * loss_of_ddp + 0.02  # it begins above 2
    assert scale == scale_of_ddp


def assert_the_error_of_two_bits(ranks):
    """The hosts' gradients are independent, so their mean keeps the relative error of one."""
    ours, exact = ranks[0]["gradients"]
    assert (ours - exact).square().sum() / exact.square().sum() == pytest.approx(0.133, rel=0.05)
    assert (ours * exact).sum() / exact.square().sum() == pytest.approx(1, abs=0.01)
    torch.testing.assert_close(*ranks[0]["sparse"])


@pytest.mark.parametrize("habits", COMBINATIONS, ids=", ".join)
def test_all_ranks_keep_equal_weights_gradients_and_optimizers(habits, ranks):
    assert_one_model_that_learns_as_with_ddp(habits, ranks)


def test_the_gradient_is_ddps_with_the_error_of_theory(ranks):
    assert_the_error_of_two_bits(ranks)


@pytest.mark.parametrize("feature", FEATURES)
def test_only_lbfgs_and_a_hook_of_the_script_replace_the_compression(feature, ranks):
    (ours, said), (theirs, _) = ranks[0][feature]
    assert ours.equal(theirs) == ("did nothing" in said) == (feature in ("LBFGS", "communication hook"))
    if "did nothing" not in said:  # PyTorch leaves the last batch statistics local
        assert_same_bits(ours, ranks[1][feature][0][0])


def test_a_mask_keeps_its_zeros(ranks):
    first, later, said = ranks[0]["mask"]
    assert not first.triu(1).any()
    assert first[8:].count_nonzero() > 180  # of 192
    assert not later.triu(1).any()
    assert "mask" not in said


def test_the_messages_of_two_models_do_not_mix(ranks):
    assert_same_bits(*(rank["two models"] for rank in ranks))


def test_large_features_do_not_hide_the_gradients_of_small_ones(ranks):
    ours, exact = ranks[0]["unlike"]
    errors = (ours - exact).square().sum(0) / exact.square().sum(0)
    assert errors[1:].max() < 0.3
    assert not ours[:, 0].any()
    assert_same_bits(ours, ranks[1]["unlike"][0])


def test_buffers_travel_only_once_they_have_differed(ranks):
    (first, said, state), (second, _, other_state) = (rank["late buffer"] for rank in ranks)
    assert first == second == [[0, 0]] * 5 + [[1, 0], [1, 0], [2, 2], [2, 2]]
    assert "buffers" not in said
    assert_same_bits(state, other_state)


def test_a_large_buffer_travels_only_if_it_differs(ranks):
    assert [rank["buffer"][:2] for rank in ranks] == [(1, [0, 0, 40_000, 0])] * 2
    assert "buffers differ" in ranks[0]["buffer"][2]


def test_a_late_hook_takes_over(ranks):
    assert ranks[0]["late hook"] == [1]


def test_the_last_line_and_the_folder_have_the_bytes_and_steps(ranks):
    said, steps = ranks[0]["folder"]
    assert "has sent 38.6 kB" in said  # ten times 100 blocks of 34 bytes, 228 scales of 2, and a note of 4
    assert "DDP would have sent 512 kB" in said
    assert steps == 10


def test_hosts_of_two_ranks_compress_only_their_mean(tmp_path):
    hosts = on_hosts(tmp_path, everything, COMBINATIONS[:2], ["join()"], per_host=2)
    ranks = [rank.result for rank in hosts]
    assert_the_error_of_two_bits(ranks)
    assert_same_bits(*(rank["join()"][0][0] for rank in ranks))
    assert "has sent 38.6 kB" in ranks[0]["folder"][0]
    for habits in COMBINATIONS[:2]:
        assert_one_model_that_learns_as_with_ddp(habits, ranks)
