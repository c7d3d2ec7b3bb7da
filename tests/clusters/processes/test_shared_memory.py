"""Exchanges through shared memory: their results, their fallbacks, and what happens if a rank fails."""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import psutil
import pytest
import torch
import torch.distributed as dist
from proc import forked_manyhands

import forked
import manyhands as mh
from manyhands.cli.main import main
from manyhands.clusters.processes import exchanges
from manyhands.clusters.processes.connections import Connections
from manyhands.clusters.processes.memory import ReusedVectors
from manyhands.clusters.processes.shared import mailbox, segment
from manyhands.clusters.processes.shared.group import SharedGroup, shared_group
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.wire import Kind
from manyhands.nodes.collectives import sum_of_parts
from manyhands.runs.run_summary import lines_of
from manyhands.utils.errors import RunError
from manyhands.utils.machine import shared_memory

pytestmark = [pytest.mark.unix, pytest.mark.slow]
OPTIONS = mh.Processes(threads=1)
PLENTY, LITTLE = 2**33, 2**22
"""free bytes. With the second, most operations take several rounds, and large messages find no room"""
LENGTHS = (0, 1, 2, 1000, 30_001, 700_001)


@pytest.fixture(scope="module")
def pool():
    with ProcessPool(3, OPTIONS) as pool:
        yield pool


@contextmanager
def connected(place, free=PLENTY):
    with patch.object(shared_memory, "free_bytes", return_value=free):
        links = Connections(range(place.world), [], torch.device("cpu"), place.rank, dist.HashStore(), True)
    yield links, links.groups[range(place.world)]
    links.close()


def numbers_of(rank, length, dtype=torch.float32):
    """Of very different sizes, so that the order of a sum shows in its bits."""
    generator = torch.Generator().manual_seed(rank)
    return torch.empty(length).uniform_(-10, 10, generator=generator).pow_(3).to(dtype)


def exchange_all(place, free):
    rank, ranks, reused = place.rank, range(place.world), ReusedVectors()
    with connected(place, free) as (links, group):
        assert links.transport == "shared-memory"
        for length in LENGTHS:
            for dtype in (torch.float32, torch.float64, torch.bfloat16, torch.int64):
                first, *others = everybody = [numbers_of(other, length, dtype) for other in ranks]
                exchanges.add_up(total := everybody[rank].clone(), group)
                assert total.equal(sum(others, first)), (length, dtype)

                exchanges.broadcast(copy := everybody[rank].clone(), ranks[-1], group)
                assert copy.equal(everybody[-1])

                parts = [vector.tensor_split(place.world) for vector in everybody]
                terms = exchanges.start_reduce_scatter(parts[rank], rank, group, reused).result()
                assert all(term.equal(parts[other][rank]) for other, term in zip(ranks, terms, strict=True))

                if dtype.is_floating_point:
                    shared_group(group).reduce_scatter(parts[rank], mean := torch.empty_like(parts[rank][rank]))
                    assert mean.equal(sum_of_parts(terms, rank) / place.world)

                sizes = [length // (other + 1) for other in ranks]
                gathered = exchanges.start_all_gather(
                    everybody[rank][: sizes[rank]], sizes, rank, group, reused
                ).result()
                assert all(gathered[other].equal(everybody[other][: sizes[other]]) for other in ranks)
        exchanges.add_up(columns := torch.arange(6.0).view(2, 3).t(), group, place.world)
        assert columns.equal(torch.arange(6.0).view(2, 3).t())
    return True


@pytest.mark.parametrize("free", [PLENTY, LITTLE])
@pytest.mark.parametrize("nodes", [2, 3])
def test_all_ranks_get_the_bits_of_a_sum_in_their_order(pool, nodes, free):
    assert all(pool.call(exchange_all, free, nodes=nodes))


def message_of(source, number):
    length = LENGTHS[(number + source) % len(LENGTHS)]
    return torch.tensor([number], dtype=torch.uint8), numbers_of(source + number, length), torch.ones(2, 3).t()


def send_to_first(place, free, can_reserve):
    count = 2 * mailbox.SLOTS + 3
    with connected(place, free) as (links, _), patch.object(shared_memory, "reserve") as reserve:
        reserve.side_effect = None if can_reserve else OSError("no space left")
        assert links.wire.mailbox
        if place.rank:
            for number in range(count):
                links.wire.send(0, Kind.DATA, *message_of(place.rank, number), tag=number)
            return dist.barrier()
        received = [0] * place.world
        for turn in range(count * (place.world - 1)):
            header = links.wire.receive_header(1 if turn % 5 == 0 and received[1] < count else None)
            assert header.tag == received[header.source]
            sent = message_of(header.source, header.tag)
            assert all(one.equal(other) for one, other in zip(links.wire.receive_tensors(header), sent, strict=True))
            received[header.source] += 1
        dist.barrier()
        return received == [0, count, count]


@pytest.mark.parametrize(("free", "can_reserve"), [(PLENTY, True), (LITTLE, True), (PLENTY, False)])
def test_messages_keep_their_order_also_if_some_need_gloo(pool, free, can_reserve):
    assert pool.call(send_to_first, free, can_reserve)[0]


def ring_late(place):
    """Rank 0 stalls in its last message to rank 2, for so long that rank 1 can leave."""
    with connected(place) as (links, _):
        if place.rank == 0:
            bells = links.wire.mailbox.segment.bells
            ring = bells[2].release
            bells[2] = SimpleNamespace(release=lambda: (time.sleep(5 * shared_memory.LONGEST_SLEEP), ring()))
    return True


def test_a_rank_may_leave_while_another_one_stalls_in_its_last_message(pool):
    assert all(pool.call(ring_late))


TROUBLES = {
    "no room": lambda: patch.object(shared_memory, "free_bytes", return_value=2**16),
    "another machine": lambda: patch.object(shared_memory, "neighbourhood", return_value="elsewhere"),
    "a folder of its own": lambda: patch.object(shared_memory, "folder", return_value=Path("/tmp")),
    "no semaphores": lambda: patch.object(shared_memory, "create_semaphore", side_effect=OSError("not implemented")),
    "a shaped link": lambda: patch.object(shared_memory, "is_loopback_shaped", return_value=True),
    "the variable": lambda: patch.dict(os.environ, MANYHANDS_TRANSPORT="gloo"),
    "plain paths": lambda: patch.dict(os.environ, MANYHANDS_PLAIN="1"),
}


def transport_with(place, trouble):
    with TROUBLES[trouble]() if place.rank == 1 else nullcontext():
        pairs = range(2), range(0, 3, 2)
        links = Connections(range(3), pairs, torch.device("cpu"), place.rank, dist.HashStore(), True)
    exchanges.add_up(total := torch.ones(1), links.groups[range(3)])
    outcome = links.transport, int(total), [bool(shared_group(links.groups[pair])) for pair in pairs]
    links.close()
    return outcome


@pytest.mark.linux
@pytest.mark.parametrize("trouble", TROUBLES)
def test_only_the_groups_of_a_rank_that_cannot_share_use_gloo(pool, trouble):
    first, second, third = pool.call(transport_with, trouble)
    assert first == third == ("gloo", 3, [False, True])
    assert second == ("gloo", 3, [False, False])


def disagree(place):
    with connected(place) as (_, group):
        exchanges.add_up(torch.ones(3 + place.rank), group)


def test_ranks_in_different_operations_get_no_result(pool):
    sizes = "the all-reduce of [34] numbers of float32"
    with pytest.raises(RunError, match=f"^node [01] is in {sizes}, but node [01] is in {sizes}: all must call"):
        pool.call(disagree, nodes=2)


def start_in_another_order(place):
    """As in a backward pass whose ranks reach DDP's bucket and the model's own operation in different orders."""
    with connected(place) as (_, group):
        vectors = [torch.full((5,), place.rank + 1.0), torch.full((7,), 10.0)]
        if place.rank:
            dist.barrier()
        futures = [exchanges.future_sum(vector, group) for vector in vectors]
        if not place.rank:
            dist.barrier()
        exchanges.add_up(later := torch.ones(1), group)
        return [float(future.wait()[0][0]) for future in futures], float(later)


def test_a_sum_that_has_started_does_not_hold_up_its_rank(pool):
    assert pool.call(start_in_another_order, nodes=2) == [([3.0, 20.0], 2.0)] * 2


def wait_in_vain(place):
    with connected(place) as (_, group):
        pending = None if place.rank else shared_group(group).start_sum(torch.ones(1), timeout=0.1)
        error = pending and str(pending.exception())
        dist.barrier()
        return error


def test_a_sum_that_has_started_keeps_its_timeout(pool):
    assert pool.call(wait_in_vain, nodes=2) == ["Timed out after waiting 0.1 s for rank 1", None]


def in_and_out_of_inference_mode(place):
    with connected(place) as (_, group):
        with torch.inference_mode():
            if place.rank:
                dist.barrier()  # so that the other rank leaves its sum to a thread
            pending = shared_group(group).start_sum(first := torch.ones(1))
            if not place.rank:
                dist.barrier()
            if pending:
                pending.result()
        exchanges.add_up(second := torch.ones(1), group)
        return float(first), float(second)


def test_sums_work_in_and_after_inference_mode(pool):
    assert pool.call(in_and_out_of_inference_mode, nodes=2) == [(2, 2)] * 2


def die_in_exchange(place, operation):
    with connected(place, LITTLE) as (links, group):
        if place.rank == 1:
            rounds = iter(range(5))
            enter = SharedGroup._enter

            def enter_or_die(*arguments):
                if next(rounds, None) is None:
                    os.kill(os.getpid(), signal.SIGKILL)
                enter(*arguments)

            SharedGroup._enter = enter_or_die
        if operation == "sum":
            exchanges.add_up(torch.ones(10**6), group)
        elif place.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        else:
            links.wire.receive_header(1)


@pytest.mark.parametrize("operation", ["sum", "message"])
def test_a_rank_that_is_killed_in_an_exchange_is_named(pool, operation):
    with pytest.raises(RunError, match=r"^node 1 died \(killed by SIGKILL\); the run was stopped$"):
        pool.call(die_in_exchange, operation)


def outlive_peer(place):
    """The launcher of a pool sees a death itself. Under torchrun, only the wait can."""
    group = dist.new_group()
    shared = SharedGroup.attach(group, is_wanted=True)
    if place.rank:
        if (child := os.fork()) == 0:  # such as a worker of a DataLoader, which keeps the file open
            threading.Event().wait()
        SharedGroup.detach(group)
    else:
        with pytest.raises(exchanges.PeerLost, match="node 0 waits for the other nodes: Connection closed by peer"):
            exchanges.add_up(torch.ones(1), group)
    dist.barrier()
    if place.rank:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)
    return shared is not None


def test_a_wait_ends_when_the_other_rank_has_gone(pool):
    assert all(pool.call(outlive_peer, nodes=2))


@dataclass(frozen=True, kw_only=True)
class Fails(mh.Strategy):
    how: str

    async def worker(self, node):
        async for batch in node.batches():
            is_due = node.rank == 1 and batch.number == 2 and dist.is_initialized()  # and not in a simulated trial
            if is_due and self.how == "stops":
                os.kill(os.getpid(), signal.SIGSTOP)
            if is_due and self.how == "waits":
                await node.receive(0)
            node.step(await node.mean_gradient(batch))


def specify(**options):
    defaults = {"task": "mnist-mini/logistic", "samples": 256, "test_samples": 50, "epochs": 1, "workers": 2}
    return mh.Specification(**defaults | options)


@pytest.mark.parametrize(
    ("how", "text"),
    [
        ("stops", "^node 1 is lost: no heartbeat for 1 s"),
        ("waits", "node 0 waits for the other nodes at .*; node 1 waits for node 0 at "),
    ],
)
def test_a_rank_that_hangs_is_named(tmp_path, how, text):
    cluster = mh.Processes(threads=1, timeout=1)
    with pytest.raises(RunError, match=text):
        mh.train(specify(strategy=Fails(how=how), cluster=cluster), out=tmp_path, quiet=True)


def mapped_names(place):
    with connected(place):
        dist.barrier()
        return [region.path for region in psutil.Process().memory_maps() if shared_memory.PREFIX in region.path]


@pytest.mark.linux
def test_nothing_has_a_name_that_a_kill_could_leave_behind(pool):
    for paths in pool.call(mapped_names):
        assert paths
        assert not any(os.path.exists(path.removesuffix(" (deleted)")) for path in paths)


def die_while_opening(place, told):
    open_all = segment.Segment._open

    def open_or_die(own, size):
        if place.rank == 0:
            told.write_text(own._name)
            os.kill(os.getpid(), signal.SIGKILL)
        open_all(own, size)

    with patch.object(segment.Segment, "_open", open_or_die), connected(place):
        pass


@pytest.mark.linux
def test_the_names_of_a_job_that_is_killed_at_its_start_do_not_stay(pool, tmp_path):
    with pytest.raises(RunError, match="node 0 died"):
        pool.call(die_while_opening, tmp_path / "name")
    names = f"*{(tmp_path / 'name').read_text()}*"
    for file in shared_memory.folder().glob(names):  # only if the launcher has killed the others too soon
        os.utime(file, (0, time.time() - 2 * shared_memory.STALE))
    shared_memory.remove_stale_names()
    assert not list(shared_memory.folder().glob(names))


@pytest.mark.parametrize(("transport", "name"), [("auto", "shared memory"), ("gloo", "Gloo")])
def test_the_summary_and_the_report_name_the_transport(pool, tmp_path, transport, name):
    cluster = mh.Processes(threads=1, transport=transport)
    run = mh.train(specify(strategy="all-reduce", cluster=cluster), out=tmp_path / "run", pool=pool, quiet=True)
    assert [line.text for line in lines_of(mh.RunView.read(run).record) if line.topic == "transport"] == [name]
    assert main(["report", str(run)]) == 0
    assert name in (tmp_path / "run/report.html").read_text("utf-8")


@pytest.mark.linux
@pytest.mark.parametrize(("size", "transport"), [("4m", "shared-memory"), ("256k", "gloo")])
def test_a_container_with_little_shared_memory_trains_the_same_weights(pool, tmp_path, size, transport):
    if not shutil.which("unshare") or subprocess.run(["unshare", "--mount", "true"], capture_output=True).returncode:
        pytest.skip("mounting needs root")
    (python,) = forked.python()
    paths = tmp_path, Path(python), Path(sys.executable), Path(mh.__file__), Path(__file__)
    in_use = {path.relative_to("/dev/shm").parts[0] for path in paths if path.is_relative_to("/dev/shm")}
    steps = [f"mount -t tmpfs -o size={size} tmpfs /mnt"]  # becomes /dev/shm, with the folders that the test has there
    steps += [f"mkdir /mnt/{name} && mount --bind /dev/shm/{name} /mnt/{name}" for name in in_use]
    steps += ["mount --rbind /mnt /dev/shm", f"cd {tmp_path}"]
    options = {"task": "mnist-mini/mlp", "strategy": "gossip", "cluster": OPTIONS}
    usual = mh.train(specify(**options), out=tmp_path / "usual", pool=pool, quiet=True)
    train = "train --task mnist-mini/mlp --strategy gossip --cluster processes --cluster.threads 1"
    train += " --samples 256 --test-samples 50 --epochs 1 --workers 2 --out small"
    subprocess.run(
        ["unshare", "--mount", "sh", "-c", " && ".join([*steps, f"{shlex.join(forked_manyhands())} {train}"])],
        check=True,
    )
    assert mh.RunView.read(tmp_path / "small").record["transport"] == transport
    assert (tmp_path / "small/model.safetensors").read_bytes() == (usual / "model.safetensors").read_bytes()
