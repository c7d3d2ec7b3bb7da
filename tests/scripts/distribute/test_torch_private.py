"""Each private name of torch still does what `distribute` needs."""

import re
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.autograd.graph import get_gradient_edge
from torch.distributed import _functional_collectives as functional
from torch.utils.checkpoint import checkpoint

from hosts import on_hosts
from manyhands.scripts.distribute import torch_private as private


def test_no_other_module_uses_one_and_each_has_a_test():
    source = Path(private.__file__)
    files = {*source.parent.rglob("*.py"), *source.parent.with_name("integrations").glob("*.py")} - {source}
    ours = {name for file in files for name in re.findall(r"(?:def |self\.)(_\w+)", file.read_text())}
    of_other_libraries = {"_exit", "_replace"}
    for file in files:
        used = re.findall(r"""(?:(?<!self)(?<!sys)(?<!super\(\))\.|attr\(.*["'])(_[A-Za-z]\w*)""", file.read_text())
        assert set(used) <= ours | of_other_libraries, file
    offered = re.findall(r"(?:^def|^from .* as) (\w+)", source.read_text(), re.MULTILINE)
    assert set(offered) <= set(re.findall(r"private\.(\w+)", Path(__file__).read_text()))


def test_callbacks_run_in_order_at_the_end_of_a_pass():
    weight, seen = torch.ones(1, requires_grad=True), []
    loss = 2 * weight
    for number in range(2):
        loss.register_hook(lambda _, number=number: private.at_end_of_pass(lambda: seen.append(number + weight.grad)))
    loss.backward()
    assert seen == [2, 3]


def test_a_pass_within_another_has_its_own_number_and_parameters():
    outer, inner, seen = torch.ones(1, requires_grad=True), torch.ones(1, requires_grad=True), []
    node = get_gradient_edge(inner).node
    for weight in (outer, inner):
        weight.register_hook(lambda _: seen.append((private.current_pass(), private.pass_reaches(node))))
    checkpoint(inner.mul, 2 * outer, use_reentrant=True).backward()
    numbers, reached = zip(*seen, strict=True)
    assert (len(set(numbers)), reached) == (2, (True, False))


def test_a_scaler_leaves_its_traces():
    scaler, loss = torch.amp.GradScaler("cpu", init_scale=512), torch.ones(1, requires_grad=True).sum()
    assert not private.has_scaled(scaler)
    scaler.scale(loss)
    assert private.has_scaled(scaler)


def test_a_view_shares_version_and_storage():
    tensor = torch.zeros(4)
    assert not private.shares_storage(tensor)
    view = tensor[:2].add_(1)
    assert (private.version_of(tensor), private.shares_storage(tensor), private.shares_storage(view)) == (
        1,
        True,
        False,
    )


def test_copies_go_into_views():
    vector = torch.zeros(3)
    private.copy_each([vector[:1], vector[2:]], torch.tensor([1.0, 2.0]).split(1))
    assert vector.tolist() == [1, 0, 2]


def test_differences():
    tensors = [torch.ones(2), torch.ones(1).half(), torch.empty(0), torch.tensor([torch.inf])]
    others = [torch.tensor([1, 1 + 2**-23]), *tensors[1:]]
    for most in (1, 3, 100):
        assert private.differences(tensors, others, most) == [True, False, False, True]


def test_tensors_that_ddp_ignores():
    model = torch.nn.Linear(1, 1)
    assert not private.is_ignored_by_ddp(model)
    torch.nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["bias"])
    assert private.is_ignored_by_ddp(model)


def test_values_and_norms():
    assert private.sparse_values(torch.tensor([0.0, 3.0]).to_sparse()).tolist() == [3]
    assert list(private.norms([torch.tensor([3.0, 4.0]), torch.ones(1)])) == [5, 1]


def test_trees():
    tree = {"a": [1, (2.0,)]}
    assert private.tree_leaves(private.tree_map(str, tree)) == ["1", "2.0"]
    assert private.tree_map_only(int, str, tree) == {"a": ["1", (2.0,)]}


@pytest.mark.slow
def test_a_compiled_module_has_its_original():
    compiled = torch.compile(model := nn.Linear(1, 1), backend="eager")
    assert private.original_module(compiled) is private.original_module(model) is model
    assert list(map(private.original_name, compiled.state_dict())) == ["weight", "bias"]


def test_modules_and_optimizers():
    layer = nn.BatchNorm1d(1)
    layer.register_buffer("cache", torch.ones(1), persistent=False)
    assert (private.is_persistent(layer, "running_mean"), private.is_persistent(layer, "cache")) == (True, False)
    assert (private.is_constructed(layer), private.is_constructed(object.__new__(nn.Linear))) == (True, False)
    assert private.has_step_hooks(torch.optim.SGD(layer.parameters()))
    assert not private.has_step_hooks(object.__new__(torch.optim.SGD))


@pytest.mark.slow
def test_the_default_group_and_its_shards(tmp_path):
    from torch.distributed.tensor import DTensor, Shard, init_device_mesh

    assert private.count_collectives() == 0
    dist.init_process_group("gloo", store=dist.FileStore(str(tmp_path / "store"), 1), rank=0, world_size=1)
    try:
        assert isinstance(private.default_store(), private.Store)
        assert issubclass(private.PrefixStore, private.Store)
        before = private.count_collectives()
        dist.all_reduce(shard := torch.ones(2))
        assert private.count_collectives() == before + 1
        local = private.local(DTensor.from_local(shard, init_device_mesh("cpu", (1,)), [Shard(0)]))
        assert (type(local), local.data_ptr()) == (torch.Tensor, shard.data_ptr())
    finally:
        dist.destroy_process_group()


@pytest.mark.slow
def test_each_compilation_counts():
    double, before, counts = torch.compile(lambda x: 2 * x, backend="eager"), private.count_compilations(), []
    for length in (3, 3, 4, 5):
        double(torch.ones(length))
        counts.append(private.count_compilations() - before)
    assert counts == [1, 1, 2, 2]


def test_the_type_of_buckets_is_the_one_that_ddp_asks_of_a_hook():
    assert private.GradBucket is dist.GradBucket


def test_base_of():
    tensor = torch.zeros(2)
    assert private.base_of(tensor) is None
    assert private.base_of(tensor[1:]) is tensor


def test_count_gradient_hooks():
    tensor = torch.zeros(2, requires_grad=True)
    tensor.register_post_accumulate_grad_hook(print)
    assert private.count_gradient_hooks(tensor) == 0
    tensor.register_hook(print)
    assert private.count_gradient_hooks(tensor) == 1


def test_compiles_ddp_itself():
    assert not private.compiles_ddp_itself()
    with torch._dynamo.config.patch(optimize_ddp="python_reducer"):
        assert private.compiles_ddp_itself()


def test_sync_batch_norm_communicates_from_its_module():
    assert nn.modules.batchnorm.sync_batch_norm.__module__ == private.SYNC_BATCH_NORM
    assert issubclass(nn.SyncBatchNorm, private.BatchNorm)


def calls_of_functional_sum():
    dist.init_process_group("gloo")
    calls = []

    def wrap(name, operator):
        return lambda group, *arguments: calls.append((name, group.size())) or operator(group, *arguments)

    private.wrap_functional_collectives(wrap)
    return functional.all_reduce(torch.ones(1), "sum", dist.group.WORLD).item(), calls


@pytest.mark.slow
def test_functional_collectives_can_be_wrapped(tmp_path):
    assert on_hosts(tmp_path, calls_of_functional_sum)[0].result == (2, [("all_reduce", 2)])


def through_another_group():
    dist.init_process_group("gloo", timeout=timedelta(seconds=77))
    parallel = nn.parallel.DistributedDataParallel(nn.Linear(1, 1, bias=False))
    alone = [dist.new_group([rank]) for rank in range(2)][dist.get_rank()]
    private.give_reducer(parallel, alone)
    parallel(torch.tensor([1.0 + dist.get_rank()])).backward()
    private.broadcast_coalesced(dist.group.WORLD, [sent := torch.tensor(dist.get_rank())], 1024, 1)
    return float(parallel.module.weight.grad), int(sent), private.timeout_of(dist.group.WORLD)


@pytest.mark.slow
def test_the_reducer_takes_another_group(tmp_path):
    assert [rank.result for rank in on_hosts(tmp_path, through_another_group)] == [(1, 1, 77), (2, 1, 77)]


def test_a_future_can_stand_for_work():
    (future := torch.futures.Future()).set_result([torch.ones(1)])
    assert private.work_of(future).get_future().wait() == [1]
