"""Scripts whose ranks share a machine: they get what PyTorch's DDP gives them over Gloo, through shared memory."""

import json
import os
import signal
import threading
from contextlib import nullcontext
from copy import deepcopy
from datetime import timedelta
from itertools import count
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.testing import assert_close

import manyhands
from ddp_scripts import assert_same_bits, bits, wrap
from hosts import on_hosts, own_rank, running_on_hosts
from manyhands.clusters.processes.shared.group import SharedGroup
from manyhands.utils.errors import UserError

pytestmark = [pytest.mark.slow, pytest.mark.unix]
ARGUMENTS = {
    "plain": {},
    "accumulates": {},
    "small buckets": {"bucket_cap_mb": 1e-4},
    "views of buckets": {"gradient_as_bucket_view": True},
    "static graph": {"static_graph": True},
    "unused at one rank": {"find_unused_parameters": True},
    "sparse": {},
    "copies its wrapper": {},
    "compiled": {},
    "later hook": {},
    "later join": {},
}
"""of the wrapper, by the script's habit"""


def on_one_machine(folder, function, *arguments, ranks=2):
    return on_hosts(folder, function, *arguments, disks="a", per_host=ranks)


class Net(nn.Module):
    def __init__(self, habit):
        super().__init__()
        self.table = nn.Embedding(10, 8, sparse=habit == "sparse")
        self.body, self.head = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Tanh()), nn.Linear(8, 8)
        self.skips_head = habit == "unused at one rank" and own_rank() == 1

    def forward(self, words):
        hidden = self.body(self.table(words))
        return (hidden if self.skips_head else self.head(hidden)).square().mean()


def trained(habit, strategy):
    torch.manual_seed(own_rank())
    model = Net(habit).double()
    net, optimizer = wrap(model, strategy, **ARGUMENTS[habit]), torch.optim.SGD(model.parameters(), 0.1)
    called = torch.compile(net, backend="eager") if habit == "compiled" else net

    def steps(number):
        for _ in range(number):
            optimizer.zero_grad()
            if habit == "accumulates":
                with net.no_sync():
                    called(torch.randint(10, (6,))).backward()
            called(torch.randint(10, (6,))).backward()
            optimizer.step()

    steps(3)
    if habit == "copies its wrapper":
        deepcopy(net)
    if habit == "later hook":
        net.register_comm_hook(None, allreduce_hook)
    with net.join(divide_by_initial_world_size=False) if habit == "later join" else nullcontext():
        steps(3 + own_rank() * (habit == "later join"))
    return bits(model)


def train_with_habits(habits):
    results = {}
    for habit in habits:
        with patch.object(SharedGroup, "_add_up", autospec=True, side_effect=SharedGroup._add_up) as sums:
            results[habit] = trained(habit, None), trained(habit, "all-reduce"), sums.call_count
    return results


@pytest.mark.parametrize(
    ("ranks", "habits"), [(2, list(ARGUMENTS)), (3, ["small buckets", "unused at one rank", "sparse", "later join"])]
)
def test_an_unchanged_script_gets_the_weights_of_ddp(tmp_path, ranks, habits):
    for rank in on_one_machine(tmp_path, train_with_habits, habits, ranks=ranks):
        for habit, (theirs, ours, sums) in rank.result.items():
            assert sums >= 3, habit
            tolerance = 0 if ranks == 2 else 1e-12  # Gloo adds the terms of three ranks in another order
            assert_close(ours, theirs, atol=tolerance, rtol=0, msg=habit)


def distributed(transport):
    torch.manual_seed(own_rank())
    model = Net("unused at one rank")
    optimizer = torch.optim.Adam(model.parameters())
    with (
        patch.object(SharedGroup, "_meet", autospec=True, side_effect=SharedGroup._meet) as rounds,
        manyhands.distribute(model, optimizer, "all-reduce", out=transport, transport=transport) as run,
    ):
        for _ in range(5):
            optimizer.zero_grad()
            run.model(torch.randint(10, (6,))).backward()
            optimizer.step()
    return bits(model), rounds.call_count


def distribute_with_both():
    return distributed("auto"), distributed("gloo")


def test_distribute_gives_the_same_bits_with_both_transports_and_names_them(tmp_path):
    for rank in on_one_machine(tmp_path, distribute_with_both):
        (shared, rounds), (over_gloo, no_rounds) = rank.result
        assert_same_bits(over_gloo, shared)
        assert (rounds >= 5, no_rounds) == (True, 0)
    named = [json.loads((tmp_path / "a" / run / "run.json").read_text())["transport"] for run in ("auto", "gloo")]
    assert named == ["shared-memory", "gloo"]


def test_an_unknown_transport_is_refused():
    model = nn.Linear(1, 1)
    with pytest.raises(UserError, match=r"`transport` .*auto.*gloo.*mpi"):
        manyhands.distribute(model, torch.optim.SGD(model.parameters()), transport="mpi")


def lose_a_rank(entrance, transport, how):
    os.environ["MANYHANDS_TRANSPORT"] = transport
    dist.init_process_group("gloo", timeout=timedelta(seconds=3 if how == "sleeps" else 600))
    model = Net("plain")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    net = wrap(model, "all-reduce") if entrance == "wrapper" else manyhands.distribute(model, optimizer).model
    for step in count():
        loss = net(torch.randint(10, (6,)))
        if step == 4 and own_rank() == 1:
            threading.Event().wait({"dies": 0, "dies late": 0.5, "sleeps": None}[how])  # late, a thread waits for it
            os.kill(os.getpid(), signal.SIGKILL)
        loss.backward()
        optimizer.step()


@pytest.mark.parametrize(("transport", "how"), [("auto", "dies"), ("auto", "dies late"), ("gloo", "dies")])
@pytest.mark.parametrize("entrance", ["wrapper", "distribute"])
def test_a_dead_rank_is_named_alike_with_both_transports(tmp_path, entrance, transport, how):
    survivor, _ = on_one_machine(tmp_path, lose_a_rank, entrance, transport, how)
    assert survivor.status == 1
    assert survivor.printed.splitlines()[-1] == "manyhands: error: node 1 died; the run was stopped"


def test_the_timeout_of_a_scripts_process_group_still_ends_its_wait(tmp_path):
    options = {"disks": "a", "per_host": 2}
    with running_on_hosts(tmp_path, lose_a_rank, "wrapper", "auto", "sleeps", **options) as (survivor, _):
        assert survivor.status == 1
        assert "Timed out after waiting 3 s for rank 1" in survivor.printed
