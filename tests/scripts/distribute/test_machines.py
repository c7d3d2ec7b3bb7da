"""Workers of several ranks. The cases that pytest has selected share one launch of four ranks."""

import os
import pickle
import subprocess

import pytest
import torch
from torch.testing import assert_close

import forked
from hosts import emulated_hosts
from manyhands import RunView
from manyhands.scripts.distribute.start.grid_checks import _ranks_per_host
from manyhands.utils.errors import UserError
from ports import free_port
from shared_folders import once, shared_folder
from waiting import all_succeed

from .test_ranks import variables_of_ranks

pytestmark = [pytest.mark.slow, pytest.mark.unix]
SCRIPT = os.path.join(os.path.dirname(__file__), "machines.py")
INSIDE = ("ddp", "fsdp")
DILOCO = "diloco:period=3"
HABITS = {
    "accumulates": {"ddp": ["peer-gradients"], "fsdp": ["all-reduce", "gossip"]},
    "drops_steps": {"ddp": [DILOCO], "fsdp": ["peer-gradients"]},
    "overflows": {"ddp": ["peer-gradients"], "fsdp": ["all-reduce", DILOCO]},
    "has_a_closure": {"ddp": [DILOCO], "fsdp": ["all-reduce"]},
    "has_leftovers": {"ddp": ["all-reduce"], "fsdp": [DILOCO]},
    "rolls_back": {"ddp": ["gossip"], "fsdp": [DILOCO]},
    "skips_batches": {"fsdp": ["all-reduce"]},
    "loads_one_layer": {"ddp": [DILOCO]},
    "copies_earlier_weights": {"ddp": [DILOCO], "fsdp": [DILOCO]},
    "loads_one_shard": {"fsdp": [DILOCO]},
    "evaluates": {"fsdp": [DILOCO]},
    "guards_the_scaler": {"ddp": [DILOCO], "fsdp": [DILOCO]},
    "guards_one_scaler": {"ddp": [DILOCO], "fsdp": [DILOCO]},
}
"""the strategies, by what is inside of a worker. test_irregular.py has more of them, with workers of one rank"""
RESUMED = {
    "ddp": [DILOCO, "demo", "push-sum", "streaming-sgd:overlap=2"],
    "fsdp": [
        *("all-reduce", "gossip:compression=top-k:0.3"),
        *("streaming-diloco:period=3", "streaming-sgd:overlap=2,reduce=slices"),
    ],
}
REFUSALS = {
    "three": "start a multiple of 3",
    "unequal": "rank 0 has ranks_per_worker=1, but rank 2 has ranks_per_worker=2",
    "unsaid": "give distribute ranks_per_worker=2",
    "world": "sharded over the ranks [0, 1, 2, 3], but its worker has the ranks [0, 1]: give fully_shard mesh=",
    "hsdp": "one mesh of one dimension",
    "partly": "fully_shard has left out the parameter '2.weight'",
    "powersgd": "compression=powersgd:2 needs whole layers",
    "adasum": "combine=adasum needs whole layers",
    "layers": "too few trainable tensors",
    "tiny": "rank 1 gets no part",
    "count": "give a share instead, as in k=0.120",
    "weights": "the ranks of a worker need the same",
    "neighbours": "gossip takes no mean over all workers",
    "bare": "the ranks of a worker must exchange the gradients",
    "message": "send to node.workers[i]",
    "checkpoint": "the checkpoint has ranks_per_worker=2, but this run has ranks_per_worker=1",
}


def launch(folder, cases, variables, program=(SCRIPT,)):
    """The results of each rank, by case. They have the variables of torchrun on two hosts."""
    shared = {name: value for name, value in os.environ.items() if name != "GLOO_SOCKET_IFNAME"}
    shared |= {"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", "MASTER_PORT": str(free_port()), "OMP_NUM_THREADS": "1"}
    command = [*forked.python(), *program, str(folder), *cases]

    def start(rank):
        numbers = {"RANK": str(rank), "LOCAL_RANK": str(rank % 2)}
        return subprocess.Popen(command, env=shared | variables(rank) | numbers)

    once(folder, "launch", lambda: all_succeed(list(map(start, range(4)))))
    return [torch.load(folder / f"{rank}.pt") for rank in range(4)]


def selected(request, fixture):
    return [item.callspec.params["case"] for item in request.session.items if _uses(item, request, fixture)]


def _uses(item, request, fixture):
    return getattr(item, "module", None) is request.module and fixture in item.fixturenames


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return shared_folder(tmp_path_factory, "machines")


@pytest.fixture(scope="module")
def ranks(request, folder):
    cases = dict.fromkeys(selected(request, "ranks"))
    variables = variables_of_ranks() | {"MASTER_ADDR": "127.0.0.1"}
    return launch(folder, cases, lambda _: variables)


def assert_pairs_close(ranks, case, tolerance):
    for rank in ranks:
        assert_close(*rank[case], atol=tolerance, rtol=0)


@pytest.mark.parametrize("case", [f"beside_torch {inside}" for inside in INSIDE])
def test_diloco_equals_a_loop_by_hand_around_torchs_own_wrapper(case, ranks, folder):
    assert_pairs_close(ranks, case, 1e-6)
    run, weights = RunView.read(folder / case.split()[1]), 73
    assert (run.status, run.problems, sorted(run.spans)) == ("finished", (), [0, 1])
    assert ['"auto"' in warning for warning in run.warnings] == [True]
    assert (run.record["specification"]["workers"], run.record["model"]["parameters"]) == (2, weights)
    assert (run.history[-1]["samples"], run.history[-1]["bytes"]) == (6 * 4 * 8, (1 + 2 * 2) * 4 * weights)


@pytest.mark.parametrize(
    "case",
    [
        f"habit {inside} {habit} {strategy}"
        for habit, workers in HABITS.items()
        for inside, strategies in workers.items()
        for strategy in strategies
    ],
)
def test_an_irregular_loop_gives_what_it_gives_by_hand(case, ranks):
    assert_pairs_close(ranks, case, 1e-6)


@pytest.mark.parametrize("case", [f"rests_after_loading {inside}" for inside in INSIDE])
def test_compressed_gossip_leaves_loaded_weights_as_they_are(case, ranks):
    assert_pairs_close(ranks, case, 1e-6)


@pytest.mark.parametrize("case", [f"resumed {inside} {strategy}" for inside in INSIDE for strategy in RESUMED[inside]])
def test_a_resumed_script_ends_with_the_same_bits(case, ranks):
    assert_pairs_close(ranks, case, 0)
    assert_close(ranks[3][case], ranks[0][case], atol=0, rtol=0)


@pytest.mark.parametrize(
    "case", [f"as_one_rank {strategy}" for strategy in ("all-reduce:combine=adasum", "demo", "post-local-sgd:period=1")]
)
def test_parts_give_what_the_whole_model_gives(case, ranks):
    assert_pairs_close(ranks, case, 1e-6)


@pytest.mark.parametrize(
    "case",
    [
        *("weighted ddp local-sgd:period=3", f"weighted fsdp {DILOCO}"),
        *(f"unequal_batches {inside} all-reduce" for inside in (*INSIDE, "none")),
        "unequal_batches ddp demo:compression=none",
    ],
)
def test_a_worker_counts_by_its_weight(case, ranks):
    assert_pairs_close(ranks, case, 1e-6)


@pytest.mark.parametrize("case", [f"refusal {name}" for name in REFUSALS])
def test_what_cannot_work_is_named_at_all_ranks(case, ranks):
    for rank in ranks:
        assert REFUSALS[case.split()[1]] in rank[case]


@pytest.mark.parametrize(
    ("places", "words"),
    [([(0, 2), (1, 2), (0, 4), (1, 4), (2, 4), (3, 4)], "give ranks_per_worker=2"), ([(0, 2), (0, 2)], "consecutive")],
)
def test_hosts_that_cannot_be_workers(places, words):
    with pytest.raises(UserError, match=words):
        _ranks_per_host(places)


@pytest.mark.linux
@pytest.mark.namespaces
@pytest.mark.usefixtures("emulation")
def test_the_kernel_counts_one_copy_on_the_link(tmp_path):
    """Nobody names the network, and on the first host, MASTER_ADDR stands for loopback, as with Debian's host names."""
    ways = [f"traffic {inside} {strategy}" for inside in INSIDE for strategy in ("diloco:period=1", "all-reduce")]
    with emulated_hosts(2, 1e9 / 8) as hosts:
        (tmp_path / "hosts.pickle").write_bytes(pickle.dumps([hosts.host(0), hosts.host(1)]))
        masters = ["127.0.1.1", "127.0.1.1", hosts.address(0), hosts.address(0)]
        ranks = launch(tmp_path, [*ways, "traffic none all-reduce"], lambda rank: {"MASTER_ADDR": masters[rank]})
    for first_of_host in ranks[::2]:
        assert [first_of_host[way] for way in ways] == pytest.approx([1.06] * 4, abs=0.05)  # TCP's headers are 5 %
        assert first_of_host["traffic none all-reduce"] > 1.5
