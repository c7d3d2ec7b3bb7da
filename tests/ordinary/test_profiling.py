"""One profile for any model, however it is spelled and however large it is."""

import itertools
import threading
from dataclasses import replace
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from manyhands import RunView, Specification, Task, lab, load_model, train
from manyhands.advice.plan.tracing import model_of_task
from manyhands.learner.inspection.profiling import profile_task
from manyhands.learner.precision import FP32
from manyhands.plugins.rl.actor import EnvironmentActor
from manyhands.plugins.rl.environments import CartPole
from manyhands.plugins.rl.task import acting_task
from manyhands.runs.folder import RunFolder
from manyhands.tasks.profile import Feature
from manyhands.utils import seeds
from manyhands.utils.errors import UserError
from own_loop import DATA, X, Y, assert_same, mlp, own_loop, sgd, specify, trained

pytestmark = pytest.mark.slow


class Own(nn.Sequential):
    """The same layers in a class that manyhands does not know."""


def dense():
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))


@pytest.mark.usefixtures("operations", "early")
@pytest.mark.parametrize(
    ("kind", "optimizer", "options"),
    [
        (nn.Sequential, None, {}),
        (Own, sgd, {}),
        (nn.Sequential, sgd, {"kernels": "torch", "recompute": "full"}),
        (Own, None, {"precision": "bf16"}),
    ],
)
def test_a_run_of_one_worker_builds_a_small_model_five_times(kind, optimizer, options, tmp_path):
    built = []
    task = Task(model=lambda: built.append(0) or kind(*dense()), optimizer=optimizer, **DATA)
    train(specify(batch_size=47, **options), task=task, out=tmp_path / "run")
    assert len(built) <= 5


def test_also_with_a_server(tmp_path):
    built = []
    train(specify("fedavg", workers=1), task=Task(model=lambda: built.append(0) or dense(), **DATA), out=tmp_path)
    assert len(built) <= 5


# ---- a layer without tensors that the function puts into each model


class Reversal(nn.Module):
    alpha = 0.0

    def forward(self, x):
        return x.detach() - self.alpha * (x - x.detach())


@pytest.mark.parametrize(("layer", "takes_turns"), [(nn.Tanh(), False), (nn.Dropout(), True), (Reversal(), True)])
def test_threads_take_turns_only_for_a_reused_layer_with_a_state(layer, takes_turns):
    traits = profile_task(Task(model=lambda: dense().insert(2, layer), **DATA)).traits
    assert traits.draws == traits.draws_in_evaluation == takes_turns


def test_a_reused_dropout_that_another_model_has_switched_off_gets_a_note():
    layer = nn.Dropout()
    task = Task(model=lambda: dense().insert(2, layer), **DATA)
    task.model().eval()
    assert "layer '2', which stays in evaluation mode" in " ".join(profile_task(task).notes)
    layer.train()
    assert not profile_task(task).notes


@pytest.mark.parametrize("changes_original", [True, False])
def test_a_step_that_changes_the_original_of_a_copied_layer_gets_a_note(changes_original):
    pretrained, layer = dense(), Reversal()

    def step(model, batch):
        (layer if changes_original else model.get_submodule("1")).alpha = 0.5
        return F.cross_entropy(model(batch[0]), batch[1])

    notes = profile_task(Task(model=lambda: nn.Sequential(pretrained, layer), step=step, **DATA)).notes
    assert ("change model.get_submodule('1')" in " ".join(notes)) == changes_original


def test_loading_a_model_leaves_a_reused_pretrained_part_alone(tmp_path):
    pretrained = dense()
    before = {name: tensor.clone() for name, tensor in pretrained.state_dict().items()}
    task = Task(model=lambda: nn.Sequential(pretrained), **DATA)
    run = train(specify("single"), task=task, out=tmp_path)
    assert_same(load_model(run, task=task).module.state_dict(), RunFolder(run).read_model())
    assert_same(pretrained.state_dict(), before)
    assert pretrained.training


def with_new_head(pretrained):
    pretrained[-1] = nn.Linear(pretrained[-1].in_features, 3)
    return pretrained


def with_same_memory(pretrained):
    model = dense()
    model[0].weight = nn.Parameter(torch.as_tensor(pretrained[0].weight.data))
    return model


def with_lazy_norm(pretrained):
    return nn.Sequential(pretrained, nn.LazyBatchNorm1d(), nn.Linear(3, 3))


@pytest.mark.parametrize("make", [with_new_head, with_same_memory, with_lazy_norm])
def test_a_fine_tuned_model_loads_however_its_part_is_reused(make, tmp_path):
    pretrained = dense()
    before, task = pretrained[0].weight.clone(), Task(model=lambda: make(pretrained), **DATA)
    run = train(specify("single"), task=task, out=tmp_path)
    assert_same(load_model(run, task=task).module.state_dict(), RunFolder(run).read_model())
    assert pretrained[0].weight.equal(before)
    assert not pretrained[-1].weight.is_meta


def test_loading_copies_no_model_without_a_reused_part(tmp_path):
    def make():
        made.append(dense().to("cpu"))  # it fails on "meta"
        made[-1].register_buffer("graph", torch.eye(2).to_sparse(), persistent=False)
        made[-1].register_buffer("nothing", torch.empty(0), persistent=False)
        return made[-1]

    made = []
    run = train(specify("single"), task=Task(model=dense, **DATA), out=tmp_path)
    assert load_model(run, task=Task(model=make, **DATA)).module in made  # closures of a copy would use the original


def test_an_original_that_teaches_its_copy_gets_no_note():
    pretrained = dense()

    def step(model, batch):
        with torch.no_grad():
            taught = pretrained.eval()(batch[0].cpu()).softmax(1)
        return F.cross_entropy(model(batch[0]), taught.to(batch[0].device))

    assert not profile_task(Task(model=lambda: nn.Sequential(pretrained), step=step, **DATA)).notes


def test_no_worker_trains_while_a_reused_dropout_evaluates(monkeypatch, tmp_path):
    layer, dropout, locked = nn.Dropout(), F.dropout, []

    def watched(x, p, training, inplace):
        if not training and threading.current_thread() is not threading.main_thread():
            locked.append(seeds.GLOBAL._is_owned())
        return dropout(x, p, training, inplace)

    monkeypatch.setattr(F, "dropout", watched)
    train(specify("fedavg", kernels="torch"), task=Task(model=lambda: dense().insert(2, layer), **DATA), out=tmp_path)
    assert set(locked) == {True}


@pytest.mark.parametrize("strategy", ["ape-x", "dd-ppo", "impala"])
def test_no_worker_trains_while_another_acts_with_a_reused_dropout(strategy, monkeypatch, tmp_path):
    layer, rollout, locked = nn.Dropout(), EnvironmentActor._rollout, []

    def watched(*arguments):
        locked.append(seeds.GLOBAL._is_owned())
        return rollout(*arguments)

    def weights(dropout, name):
        task = acting_task(CartPole(), lambda: nn.Sequential(nn.Linear(4, 8), dropout(), nn.Linear(8, 3)), steps=512)
        specification = Specification(strategy=strategy, workers=4, epochs=1, seed=0, device="cpu")
        return RunFolder(train(specification, task=task, out=tmp_path / name)).read_model()

    expected = weights(nn.Dropout, "separate")
    monkeypatch.setattr(EnvironmentActor, "_rollout", watched)
    assert_same(weights(lambda: layer, "reused"), expected)
    assert set(locked) == {True}


@pytest.mark.parametrize("strategy", ["all-reduce", "fedavg"])
def test_a_reused_layer_follows_what_the_step_sets(strategy, tmp_path):
    layer, specification = Reversal(), specify(strategy)

    def build():
        return dense().insert(2, layer)

    def step(model, batch):
        layer.alpha = float(batch[0].abs().mean())
        return F.cross_entropy(model(batch[0]), batch[1])

    task = Task(model=build, step=step, optimizer=sgd, **DATA)
    expected = own_loop(specification, task, build, lambda model, rows: step(model, (X[rows], Y[rows])))
    assert_same(RunFolder(train(specification, task=task, out=tmp_path)).read_model(), expected)


@pytest.mark.parametrize("cluster", ["simulated", "processes"])
def test_a_reused_layer_trains_like_a_new_one(cluster, tmp_path):
    dropout = nn.Dropout()
    makers = {"reused": lambda: dense().insert(2, dropout), "new": lambda: dense().insert(2, nn.Dropout())}
    reused, new = (
        train(specify("fedavg", cluster=cluster), task=Task(model=make, **DATA), out=tmp_path / name)
        for name, make in makers.items()
    )
    assert_same(RunFolder(reused).read_model(), RunFolder(new).read_model())


# ---- the same answers


def with_spare():
    model = dense()
    model[0].spare = nn.Linear(2, 2)
    return model


def decaying(model):
    return torch.optim.SGD(model.parameters(), 0.05, weight_decay=0.1)


LAYERS = {
    "dropout": lambda: nn.Sequential(nn.Linear(6, 8), nn.Dropout(0.1), nn.Linear(8, 3)),
    "batch norm": lambda: nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 3)),
    "momentum=None": lambda: nn.Sequential(nn.BatchNorm1d(6, momentum=None), nn.Linear(6, 3)),
    "unused": with_spare,
    "frozen": lambda: nn.Sequential(nn.Linear(6, 8).requires_grad_(False), nn.Linear(8, 3)),
}
THRESHOLDS = ["models.SMALL", "models.LARGE", "probe.FEW_PARAMETERS", "outputs.EVALUATED_BYTES"]


@pytest.mark.parametrize("name", LAYERS)
def test_known_and_unknown_layers_have_the_same_profile(name):
    known, own = (
        lab.prepare(specify(), Task(model=lambda kind=kind: kind(*LAYERS[name]()), **DATA)).task.profile
        for kind in (nn.Sequential, Own)
    )
    assert (known.state, known.traits.features) == (own.state, own.traits.features)
    assert known.passes.typical.cost == own.passes.typical.cost
    assert known.passes.activation_bytes(32) == own.passes.activation_bytes(32)


@pytest.mark.parametrize(
    ("layers", "threshold"),
    list(zip(zip(itertools.cycle([Own, nn.Sequential]), LAYERS), itertools.cycle(THRESHOLDS))),
)
def test_both_sides_of_a_threshold_have_the_same_run_and_prediction(layers, threshold, monkeypatch, tmp_path):
    """A model is beyond none of them, then beyond one, and then beyond all."""
    kind, name = layers

    def model():
        return kind(*LAYERS[name]())

    task, specification, found = Task(model=model, optimizer=decaying, **DATA), specify("fedavg"), []
    wanted = own_loop(specification, task, model, optimizer=decaying)
    for side, passed in {"small": [], "middle": [threshold], "large": THRESHOLDS}.items():
        for constant in passed:
            monkeypatch.setattr(f"manyhands.learner.inspection.{constant}", 0)
        assert_same(trained(specification, task, tmp_path / side), wanted)
        last, dry = RunView.read(tmp_path / side).history[-1], lab.dry_run(specification, task=task)
        memory = lab.outline(specification, task).activations
        found.append((last["seconds"], last["bytes"], dry.seconds, dry.rows[-1].bytes_sent, memory))
    assert found[0] == found[1] == found[2]
    assert found[0][:2] == found[0][2:4]


# ---- measurements


class Encoder(nn.Module):
    def __init__(self):
        super().__init__()
        layer = nn.TransformerEncoderLayer(16, 2, 32, dropout=0.0, batch_first=True)
        self.first, self.last = nn.Linear(1, 16), nn.Linear(16, 3)
        self.layers = nn.TransformerEncoder(layer, 2)

    def forward(self, x):
        return self.last(self.layers(self.first(x[..., None])).mean(1))


def saved_by_torch(model, inputs):
    weights, found = {one.data_ptr() for one in (*model.parameters(), *model.buffers())}, {}

    def pack(tensor):
        found[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        outputs = model(inputs)
    assert outputs.requires_grad
    return sum(size for address, size in found.items() if address not in weights)


@pytest.mark.parametrize(
    ("model", "masked"),
    [(LAYERS["dropout"], 8), (LAYERS["batch norm"], 0), (Encoder, 0)],
    ids=["dropout", "norm", "own"],
)
def test_runs_and_plans_count_the_activations_that_torch_saves(model, masked):
    """A plan is for a GPU, where an entry of dropout's mask has one byte: half a number in mixed precision."""
    task = Task(model=model, **DATA)
    large, small = (saved_by_torch(model(), X[:samples].clone()) for samples in (48, 16))
    assert lab.prepare(specify(batch_size=48), task).activation_bytes(FP32) == large
    planned = sum(block.kept for block in model_of_task(task).blocks)
    assert 4 * (planned + masked / 2) == (large - small) / 32


def test_a_plan_has_the_attention_of_a_gpu_which_saves_no_pairs_for_its_dropout():
    class Attending(nn.Linear):
        def forward(self, x):
            heads = super().forward(x).view(len(x), 1, 100, 3)
            return F.scaled_dot_product_attention(heads, heads, heads, dropout_p=0.1 * self.training).mean((1, 2))

    assert sum(block.kept for block in model_of_task(Task(model=partial(Attending, 6, 300), **DATA)).blocks) < 100**2


def test_a_head_that_only_training_uses_takes_time():
    class Aided(nn.Linear):
        def forward(self, x):
            return super().forward(x) + (super().forward(-x) if self.training else 0)

    profile = lab.prepare(specify(), Task(model=partial(Aided, 6, 3), **DATA)).task.profile
    assert profile.passes.typical.cost.forward_flops == 2 * (2 * 6 * 3)


class InNumpy(torch.autograd.Function):
    @staticmethod
    def forward(context, x, weight):
        context.save_for_backward(x)
        return torch.from_numpy(x.detach().numpy() @ weight.detach().numpy().T)

    @staticmethod
    def backward(context, gradient):
        return None, gradient.T @ context.saved_tensors[0]


@torch.library.custom_op("examined::product", mutates_args=())
def product(x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    return torch.from_numpy(x.detach().numpy() @ weight.detach().numpy().T)


product.register_autograd(InNumpy.backward, setup_context=lambda ctx, inputs, output: ctx.save_for_backward(inputs[0]))


@pytest.mark.parametrize("function", [InNumpy.apply, product, F.linear], ids=["function", "operator", "counted"])
def test_a_run_says_if_operations_cannot_be_counted(function, tmp_path):
    class Native(nn.Linear):
        def forward(self, x):
            return function(x, self.weight) + self.bias

    task = Task(model=partial(Native, 6, 3), **DATA)
    assert_same(trained(specify(), task, tmp_path / "run"), own_loop(specify(), task, task.model))
    warnings = RunView.read(tmp_path / "run").warnings
    assert ["the simulated time is too low" in line for line in warnings] == [True] * (function is not F.linear)


# ---- inputs and losses

PIXELS = (40 * X + 128).clamp(0, 255).to(torch.uint8)
BYTES = {"train": (PIXELS[:48], Y[:48]), "test": (PIXELS[48:], Y[48:])}
PIXEL_MAX = 255


class Scaling(nn.Module):
    def __init__(self, scale):
        super().__init__()
        self.scale, self.layers = scale, mlp()

    def forward(self, x):
        return self.layers(self.scale(x))


def check_inputs(scale, given, folder, **options):
    """``given``: what the user's own loop gives the model."""
    task = Task(model=partial(Scaling, scale), **BYTES, **options)
    wanted = own_loop(specify(), task, task.model, lambda model, rows: F.cross_entropy(model(given[rows]), Y[rows]))
    assert_same(trained(specify(), task, folder), wanted)
    return RunView.read(folder).warnings


SCALES = {
    "255": lambda x: x / 255,
    "a constant": lambda x: x / PIXEL_MAX,
    "to -1 and 1": lambda x: x / 127.5 - 1,
    "times": lambda x: x.float() * 0.00390625,
    "a tensor": lambda x: (x - torch.tensor(120.0)) / torch.tensor(60.0),
    "a threshold": lambda x: (x > 127).float(),
    "bits": lambda x: (x >> 6).float(),
    "and a root": lambda x: (x / PIXEL_MAX).sqrt(),
    "if bytes": lambda x: x / 256 if x.dtype == torch.uint8 else x,
}


@pytest.mark.parametrize("name", SCALES)
def test_a_model_that_scales_its_inputs_gets_them_as_they_are(name, tmp_path):
    assert not check_inputs(SCALES[name], PIXELS, tmp_path)


def test_also_if_it_needs_them_as_real_numbers(tmp_path):
    assert not check_inputs(lambda x: x.clone().div_(PIXEL_MAX), PIXELS.float(), tmp_path)


def test_categories_stay_as_they_are(tmp_path):
    def model():
        return Scaling(lambda x: F.one_hot(x.long(), 4)[..., 1].float())

    task = Task(model=model, train=(PIXELS[:48] % 4, Y[:48]), test=(PIXELS[48:] % 4, Y[48:]))
    assert lab.prepare(specify(), task).task.traits.scales_bytes


CURVES = [torch.sqrt, torch.log1p, lambda x: (x - 0.5).tanh(), lambda x: (x * 255).float().round() / 255]


@pytest.mark.parametrize(
    "scale", [torch.Tensor.float, lambda x: (x - 0.5) / 0.25, lambda x: x / (x.max() + 0.0), *CURVES]
)
def test_other_models_get_them_scaled_and_a_line_says_so(scale, tmp_path):
    (line,) = check_inputs(scale, PIXELS / 255, tmp_path)
    assert "scale_inputs=False" in line


def test_the_user_can_say_how_inputs_are_scaled(tmp_path):
    assert not check_inputs(torch.Tensor.float, PIXELS, tmp_path / "no", scale_inputs=False)
    assert not check_inputs(nn.Identity(), PIXELS.float(), tmp_path / "as numbers", scale_inputs=False)
    assert not check_inputs(lambda x: x / 16, PIXELS / 255, tmp_path / "yes", scale_inputs=True)
    step = {"step": lambda model, batch: F.cross_entropy(model(batch[0]), batch[1])}
    assert not check_inputs(nn.Identity(), PIXELS / 255, tmp_path / "step", scale_inputs=True, **step)
    with pytest.raises(UserError, match="cannot continue, because scale_inputs changed"):
        check_inputs(torch.Tensor.float, PIXELS, tmp_path / "no", scale_inputs=True)


def penalised(outputs, targets):
    """A sum that grows too little to be seen as one."""
    return F.cross_entropy(outputs, targets, reduction="none").sum() + 100


def test_the_user_can_say_that_a_loss_is_a_sum(tmp_path):
    task = Task(model=mlp, loss=penalised, **DATA)
    assert Feature.SUMMED_LOSS not in lab.prepare(specify(), task).task.traits.features
    wanted = own_loop(specify(), task, mlp, lambda model, rows: penalised(model(X[rows]), Y[rows]))
    assert_same(trained(specify(batch_size=4, accumulate=2), replace(task, reduction="sum"), tmp_path), wanted)


def test_or_that_it_is_a_mean(tmp_path):
    def loss(outputs, targets):
        return F.cross_entropy(outputs / 8, targets, reduction="sum")

    task = Task(model=mlp, loss=loss, reduction="mean", **DATA)
    wanted = own_loop(specify(), task, mlp, lambda model, rows: loss(model(X[rows]), Y[rows]) / 2)
    assert_same(trained(specify(batch_size=4, accumulate=2), task, tmp_path), wanted)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"reduction": "none"}, "reduction must be 'mean' or 'sum', not 'none'"),
        ({"reduction": "sum"}, "give it a loss that returns the sum"),
        ({"scale_inputs": 255}, "scale_inputs must be True or False, not 255"),
        ({"scale_inputs": True}, "needs items .* whose input is uint8"),
    ],
)
def test_options_that_cannot_be_meant_are_refused(options, message):
    with pytest.raises(UserError, match=message):
        lab.prepare(specify(), Task(model=mlp, **DATA, **options))
