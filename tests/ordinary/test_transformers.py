"""Users' transformers on the dense kernels, against their own loops."""

import json
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from awkward import DISTINCT, MODELS, Dense
from torch import nn

from manyhands import Processes, Simulated, Task, lab
from manyhands.kernels import native
from manyhands.kernels.team import Team
from manyhands.learner.fallback import Unsupported
from manyhands.learner.precision import FP32
from manyhands.optim.optimizers import AdamW
from manyhands.plugins.zoo.models.text import gpt
from manyhands.runs.folder import RunFolder
from manyhands.trainer.choices.kernel_choice import kernels_for
from own_loop import DATA, assert_same, classify, own_loop, specify, stop_after, trained

pytestmark = pytest.mark.slow

TOKENS, WIDTH = 11, 24
TEXTS = torch.randint(TOKENS, (64, 41), generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def every_model_is_large(monkeypatch):
    try:
        native.library()
    except Unsupported as reason:
        pytest.skip(f"{reason}; python hatch_build.py compiles them")
    for name in ("FEWEST_SHARED_FLOPS", "FEWEST_CALL_FLOPS", "FEWEST_LARGE_STEPS"):
        monkeypatch.setattr(f"manyhands.kernels.choice.{name}", 0)
    monkeypatch.setattr("manyhands.kernels.batched.dispatchers.LEAST_NUMBERS", 0)


class ByHand(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.three = nn.Embedding(TOKENS, WIDTH), nn.Linear(WIDTH, 3 * WIDTH)
        self.register_buffer("later", torch.ones(40, 40).triu(1).bool())

    def forward(self, text):
        x = self.words(text)
        query, key, value = self.three(x).unflatten(2, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        shares = F.dropout((query @ key.mT / 4).masked_fill(self.later, -torch.inf).softmax(-1), 0.1, self.training)
        return (x + torch.einsum("bhqk,bhkd->bqhd", shares, value).flatten(2)) @ self.words.weight.T / 4


class Encoder(nn.Module):
    def __init__(self, pads=False):
        super().__init__()
        layer = nn.TransformerEncoderLayer(WIDTH, 2, 40, dropout=0.0, activation="gelu", batch_first=True)
        self.words, self.body = nn.Embedding(TOKENS, WIDTH), nn.TransformerEncoder(layer, 2)
        self.head, self.pads = nn.Linear(WIDTH, TOKENS), pads

    def forward(self, text):
        padding = torch.arange(40) > 29 + text[:, :1] if self.pads else None
        return self.head(self.body(self.words(text), src_key_padding_mask=padding))


class Probe(Encoder):
    """Only its head learns."""

    def __init__(self):
        super().__init__(pads=True)
        self.requires_grad_(False).head.requires_grad_(True)

    def forward(self, text):
        self.body.eval()
        return super().forward(text)


class OfLibrary(nn.Module):
    def __init__(self, family, **options):
        super().__init__()
        transformers = pytest.importorskip("transformers")
        sizes = {"vocab_size": TOKENS, "hidden_size": WIDTH, "num_hidden_layers": 1, "num_attention_heads": 2}
        config = transformers.AutoConfig.for_model(family, **sizes, **options, bos_token_id=0, eos_token_id=0)
        self.model = transformers.AutoModelForCausalLM.from_config(config)

    def forward(self, text):
        return self.model(text).logits


SPELLINGS = {
    "by hand": ByHand,
    "encoder": Encoder,
    "padded encoder": partial(Encoder, pads=True),
    "frozen encoder": Probe,
    "gpt2": partial(OfLibrary, "gpt2"),
    "llama": partial(OfLibrary, "llama", num_key_value_heads=1, intermediate_size=40),
}


def task_of(model):
    return Task(model=model, train=(TEXTS[:48, :-1], TEXTS[:48, 1:]), test=(TEXTS[48:, :-1], TEXTS[48:, 1:]))


def step(net, rows):
    return F.cross_entropy(net(TEXTS[rows, :-1]).mT, TEXTS[rows, 1:])


def kernels_of(folder):
    return json.loads((folder / "run.json").read_text())["kernels"]


@pytest.mark.usefixtures("unfused_plain_loop")
@pytest.mark.parametrize("spelling", SPELLINGS)
def test_a_run_gives_the_weights_and_the_test_loss_of_the_plain_loop(spelling, tmp_path):
    task, model = task_of(SPELLINGS[spelling]), SPELLINGS[spelling]()
    wanted = own_loop(specify("single"), task, task.model, step)
    assert_same(trained(specify("single"), task, tmp_path), wanted)
    assert kernels_of(tmp_path)["chosen"] == "dense"
    model.load_state_dict(wanted)
    with torch.no_grad():
        loss = step(model.eval(), slice(48, None))
    assert RunFolder(tmp_path).read_history()[-1]["test_loss"] == pytest.approx(loss.item(), rel=1e-4)


@pytest.mark.parametrize("way", ["fedavg", "processes"])
def test_and_so_with_several_workers(way, tmp_path):
    task = task_of(Encoder)
    specification = specify("all-reduce", cluster=Processes(), kernels="dense") if way == "processes" else specify(way)
    assert_same(trained(specification, task, tmp_path), own_loop(specification, task, Encoder, step))
    assert kernels_of(tmp_path)["chosen"] == "dense"


@pytest.mark.parametrize("kernels", ["native", "dense"])
def test_one_worker_uses_all_cores_which_changes_no_bit_and_no_simulated_time(kernels, tmp_path, monkeypatch):
    task, run, used = task_of(partial(gpt, 40, TOKENS, layers=1, width=WIDTH)), Team.run, set()
    monkeypatch.setattr("manyhands.clusters.simulated.executors.executor.available_cores", lambda: 3)
    monkeypatch.setattr("manyhands.kernels.batched.dispatchers.free_cores", lambda: 3)
    monkeypatch.setattr(Team, "run", lambda team, *a, **b: (used.add(team.threads()), run(team, *a, **b)))
    options = partial(specify, "single", optimizer=AdamW(), lr=0.01)
    one, three = (
        trained(options(cluster=Simulated(threads=n), kernels=kernels), task, tmp_path / str(n)) for n in (1, 3)
    )
    assert_same(one, three, tolerance=0)
    assert 3 in used
    trained(options(kernels="torch"), task, tmp_path / "torch")
    on_one, ours, eager = (RunFolder(tmp_path / name).read_history()[-1] for name in ("1", "3", "torch"))
    assert (ours["seconds"], ours["test_loss"]) == (eager["seconds"], on_one["test_loss"])
    assert lab.evaluate(tmp_path / "3", task=task).loss == pytest.approx(ours["test_loss"], rel=1e-6)


@pytest.mark.parametrize("kernels", ["torch", "dense"])
def test_a_stored_run_keeps_its_kernels(kernels, tmp_path, monkeypatch):
    task = task_of(Encoder)
    whole = trained(specify(kernels=kernels), task, tmp_path / "whole")
    with monkeypatch.context() as patch:
        patch.setattr("manyhands.kernels.choice.FEWEST_LARGE_STEPS", 10**9 if kernels == "torch" else 0)
        with pytest.raises(KeyboardInterrupt):
            lab.train(specify(), task=task, out=tmp_path / "run", observer=stop_after(1))
    assert_same(trained(specify(), task, tmp_path / "run"), whole, tolerance=0)


@pytest.mark.parametrize("name", [*DISTINCT[1:], "a hook on an activation", "an unused layer"])
def test_awkward_models_give_the_plain_loop(name, tmp_path, monkeypatch):
    monkeypatch.setattr("manyhands.kernels.choice.MOST_WEIGHTS", 0)
    task = Task(model=(model := partial(Dense, MODELS[name][0])), **DATA)
    assert_same(trained(specify("fedavg"), task, tmp_path), own_loop(specify("fedavg"), task, model, classify))
    assert kernels_of(tmp_path)["chosen"] == "dense" or "gradients" in kernels_of(tmp_path)["why"]


@pytest.mark.parametrize(
    ("spelling", "specification", "chosen"),
    [
        ("encoder", specify("single"), "dense"),
        ("encoder", specify("all-reduce"), "torch"),
        ("encoder", specify("all-reduce", batch_size=24), "dense"),
        ("by hand", specify("all-reduce"), "dense"),  # with dropout, its workers take turns
        ("by hand", specify("all-reduce", workers=4, epochs=1000), "torch"),
        ("by hand", specify("all-reduce", cluster=Processes()), "torch"),
    ],
)
def test_workers_with_one_core_each_get_the_kernels_only_for_large_batches(
    spelling, specification, chosen, monkeypatch
):
    experiment = lab.prepare(specification, task_of(SPELLINGS[spelling]))
    typical = experiment.architecture.passes(FP32).typical
    call_flops = 8 * typical.end.flops / typical.samples / typical.end.work.calls
    monkeypatch.setattr("manyhands.kernels.choice.FEWEST_CALL_FLOPS", call_flops / 5)
    assert kernels_for(experiment).name == chosen


def test_a_large_vocabulary_is_evaluated_in_small_batches(tmp_path):
    sizes = []

    class Wordy(nn.Sequential):
        def forward(self, text):
            sizes.append(len(text))
            return super().forward(text)

    task = task_of(lambda: Wordy(nn.Embedding(TOKENS, 2), nn.Linear(2, 50_257)))
    weights = trained(specify(epochs=1, samples=4, batch_size=4), task, tmp_path)
    assert max(sizes) == 4
    (model := task.model()).load_state_dict(weights)
    loss = F.cross_entropy(model(TEXTS[48:, :-1]).flatten(0, 1), TEXTS[48:, 1:].flatten()).item()
    assert RunFolder(tmp_path).read_history()[-1]["test_loss"] == pytest.approx(loss, rel=1e-4)
