"""Scripts that continue with other workers than those that have saved, and without a shared disk."""

import os
import subprocess
from copy import deepcopy

import pytest
import torch
import torch.nn.functional as F
from torch.testing import assert_close

import forked
from manyhands import RunView
from manyhands.scripts.distribute.checkpoints.membership import RankFile, assign
from shared_folders import once, shared_folder
from waiting import all_succeed

from . import elastic
from .elastic import LAYOUTS, STEPS, STRATEGIES, flat, network, optimizer_and_scheduler
from .loops import batch
from .test_ranks import variables_of_ranks


def launched(test):
    """The cases of these tests share one launch."""
    return pytest.mark.slow(pytest.mark.unix(test))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return shared_folder(tmp_path_factory, "elastic")


@pytest.fixture(scope="module")
def hosts(folder):
    """The results of each host."""
    command, variables = [*forked.python(), elastic.__file__, str(folder)], os.environ | variables_of_ranks()

    def start(host):
        return subprocess.Popen([*command, host], env=variables)

    once(folder, "launch", lambda: all_succeed(list(map(start, "0123"))))
    return [torch.load(folder / f"{host}.pt") for host in range(4)]


def diloco_by_hand(workers, ranks_per_worker):
    """The story of `elastic.leave_and_return` in one process."""
    shared = network(0)
    outer = torch.optim.SGD(shared.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    replicas = [(model, *optimizer_and_scheduler(model)) for model in map(network, [0] * workers)]
    for step in range(STEPS):
        if step == 4:
            del replicas[0]
        if step == 9:
            model, optimizer, scheduler = replicas[0]
            replicas.insert(0, (copy := deepcopy(model), *optimizer_and_scheduler(copy)))
            replicas[0][1].load_state_dict(deepcopy(optimizer.state_dict()))
            replicas[0][2].load_state_dict(scheduler.state_dict())
        for worker, (model, optimizer, scheduler) in enumerate(replicas):
            ranks = range(worker * ranks_per_worker, (worker + 1) * ranks_per_worker)
            x, y = map(torch.cat, zip(*(batch(step, rank) for rank in ranks), strict=True))
            optimizer.zero_grad()
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
            scheduler.step()
        if step % 3 == 2 or step == STEPS - 1:
            for anchor, *own in zip(shared.parameters(), *(one[0].parameters() for one in replicas), strict=True):
                anchor.grad = (anchor - torch.stack(own).mean(0)).detach()
            outer.step()
            for model, _, _ in replicas:
                model.load_state_dict(shared.state_dict())
    return flat(shared)


@launched
@pytest.mark.parametrize("layout", LAYOUTS)
def test_diloco_with_a_worker_that_leaves_and_returns_equals_a_loop_by_hand(layout, hosts):
    expected = diloco_by_hand(3, 1) if layout == "whole" else diloco_by_hand(2, 2)
    for host in hosts[:3]:
        assert host[layout][-1]["first"] == 9
        assert_close(host[layout][-1]["end"], expected, atol=1e-5, rtol=0)


@launched
def test_the_same_workers_end_with_the_same_bits_on_other_hosts(hosts):
    swapped, whole = hosts[0]["swapped"]
    assert swapped["first"] == 4
    assert swapped["end"].equal(whole["end"])


@launched
@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_history_goes_on_at_a_new_first_host(layout, hosts, folder):
    run = RunView.read(folder / layout / "0" / "run")
    ranks, away = (3, 1) if layout == "whole" else (4, 2)
    assert (run.status, run.problems) == ("finished", ())
    assert [row["step"] for row in run.history] == [2, 4, 6, 8, 10, 12, 13]
    assert run.history[-1]["samples"] == 8 * (STEPS * ranks - 5 * away)
    for key in ("seconds", "samples", "bytes"):
        assert run.history == sorted(run.history, key=lambda row: row[key])
    assert f"after step 9: {ranks // away - 1} continuing, 0 lost, 1 new" in run.warnings[-1]


@launched
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_survivors_keep_their_weights_and_a_new_worker_gets_a_copy(strategy, hosts):
    new, *survivors = (host[strategy] for host in hosts[:3])
    for first, second, third in survivors:
        assert second["loaded"].equal(first["saved"])
        assert third["loaded"].equal(second["saved"])
    assert new[-1]["loaded"].equal(survivors[0][1]["saved"])
    assert new[-1]["end"].isfinite().all()
    assert len({jobs[-1]["drawn"] for jobs in (new, *survivors)}) == 3


@launched
def test_a_new_worker_gets_what_workers_share_and_no_errors_of_compression(hosts):
    new, donor = (host["all-reduce:compression=powersgd:2"][-1]["kept"] for host in hosts[:2])
    assert {name.partition("/")[2] for name in donor.keys() - new.keys()} == {"residual"}
    assert_close(new, {name: donor[name] for name in new}, atol=0, rtol=0)
    assert new
    for host in hosts[:3]:
        assert not host["push-sum"][-1]["kept"]  # the masses must add up to the new number of workers


@launched
def test_an_old_disk_does_not_count_and_a_copy_outlives_its_source(hosts, folder):
    assert [host["stale"][0]["first"] for host in hosts[:2]] == [9, 9]
    assert hosts[2]["stale"][2]["first"] == 10
    assert not list(folder.glob("stale/*/run-earlier"))  # a host that is the first again knows its old folder


@launched
def test_a_checkpoint_of_another_training_is_named_and_does_not_spread(hosts):
    for error, first in (host["foreign"] for host in hosts[:2]):
        assert "the checkpoint has strategy=all-reduce" in error
        assert "000009-rank-0-of-1" in error
        assert first == 4


@launched
def test_a_zero_redundancy_optimizer_resumes_with_the_same_bits(hosts):
    for error, resumed, undisturbed in (host["zero"] for host in hosts[:2]):
        assert "optimizer=ZeroRedundancyOptimizer instead of SGD" in error
        assert resumed.equal(undisturbed)


def files(*names):
    """From names such as "5:0/2" or "5:0/2:ab", for the number, the rank, the ranks and the token."""
    fields = [(*name.replace("/", ":").split(":"), "") for name in names]
    return [RankFile(int(number), int(rank), int(world), token) for number, rank, world, token, *_ in fields]


@pytest.mark.parametrize(
    ("held", "ranks_per_worker", "expected"),
    [
        pytest.param(["4:0/2 5:0/2", "4:1/2"], 1, "4:0/2 4:1/2", id="all stopped in a save"),
        pytest.param(["4:0/2 5:0/2 6:0/2", "4:1/2"], 1, "4:0/2 4:1/2", id="all stopped in two saves"),
        pytest.param(["9:0/2", "4:0/2 4:1/2"], 1, "9:0/2 9:0/2", id="an old disk has a whole checkpoint"),
        pytest.param(["4:0/2 5:0/2"], 1, "5:0/2", id="the other stopped in a save"),
        pytest.param(["4:0/2", "4:1/2 5:0/1"], 1, "5:0/1 5:0/1", id="one has gone on alone"),
        pytest.param(["5:0/3:aa", "5:0/2:bb", "5:1/2:bb"], 1, "5:0/2:bb 5:0/2:bb 5:1/2:bb", id="the same number twice"),
        pytest.param(["5:0/2:aa", "5:1/2:bb"], 1, "5:1/2:bb 5:1/2:bb", id="two checkpoints never mix"),
        pytest.param(["5:0/3 5:1/3 5:2/3"] * 2, 1, "5:0/3 5:1/3", id="fewer on a shared disk"),
        pytest.param(["5:0/3 5:1/3", ""], 1, "5:0/3 5:1/3", id="a state that is left over"),
        pytest.param(["4:0/4 5:0/4", "4:1/4 5:3/4"], 2, "4:0/4 4:1/4", id="parts of two workers never mix"),
        pytest.param(["5:0/4", "5:3/4"], 2, "", id="no whole worker"),
    ],
)
def test_which_files_the_ranks_load(held, ranks_per_worker, expected):
    assignment = assign([set(files(*names.split())) for names in held], ranks_per_worker)
    assert (assignment.files if assignment else []) == files(*expected.split())
