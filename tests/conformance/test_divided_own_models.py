"""Workers divide models that have a forward pass of their own, and get the result of a plain PyTorch loop."""

import gc
import threading
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from decoder import LENGTH, WIDTH, WORDS, Decoder
from pool import ProcessPool
from table import Interrupt, Run, distance, specify, train
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from earlier import as_of_release
from manyhands import Specification, StartingPoint, Task, lab
from manyhands.learner.inspection import models
from manyhands.learner.mesh import Mesh
from manyhands.optim.optimizers import SGD, AdamW
from manyhands.runs.folder import RunFolder
from manyhands.trainer.placement import Architecture
from manyhands.utils.errors import RunError, UserError

pytestmark = pytest.mark.slow

SAMPLES = 24
_random = torch.Generator().manual_seed(0)
TOKENS = torch.randint(WORDS, (SAMPLES, LENGTH), generator=_random)
MASK = (torch.arange(LENGTH) < torch.randint(2, LENGTH + 1, (SAMPLES, 1), generator=_random)).long()
LABELS = TOKENS.masked_fill(MASK == 0, -100)
LABELS[5::6] = -100  # some micro-batches have nothing to predict
TEXTS = {"input_ids": TOKENS, "attention_mask": MASK, "labels": LABELS}
POINTS, CLASSES = torch.randn(SAMPLES, WIDTH, generator=_random), torch.arange(SAMPLES) % 3

Loss = Callable[[nn.Module, Tensor], Tensor]
"""of a model on the samples in some rows"""


def of_texts(model: nn.Module, rows: Tensor) -> Tensor:
    loss: Tensor = model(**{name: column[rows] for name, column in TEXTS.items()})["loss"]
    return loss


def of_points(model: nn.Module, rows: Tensor) -> Tensor:
    return F.cross_entropy(model(POINTS[rows]), CLASSES[rows])


def texts(model: Any) -> Task:
    return Task(model=model, train=TEXTS, test=TEXTS)


def points(model: Any, **options: Any) -> Task:
    return Task(model=model, train=(POINTS, CLASSES), test=(POINTS, CLASSES), **options)


def built(build: Callable[[], nn.Module]) -> nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return build()


def setting(variant: str, workers: int = 2, **options: Any) -> Specification:
    """With momentum, weight decay and clipping, which all show a gradient that should not be there."""
    optimizer = SGD(momentum=0.9, weight_decay=0.1, clip_norm=1.0)
    return specify(variant, workers, **({"batch_size": 4, "optimizer": optimizer} | options))


def plain_loop(model: nn.Module, loss: Loss, run: Specification, copies: int, parts: int = 1) -> dict[str, Tensor]:
    """Train copies of a model that average their gradients, on the batches of a run, each in equal parts."""
    numbers = torch.arange(SAMPLES).float()[:, None], CLASSES
    whole = specify("all-reduce", copies, batch_size=run.samples_per_step * run.size // copies)
    point = StartingPoint(whole, Task(model=lambda: nn.Linear(1, 3), train=numbers, test=numbers))
    models = [deepcopy(model).train() for _ in range(copies)]
    optimizers = [
        torch.optim.AdamW(one.parameters(), lr=0.1, weight_decay=0.1)
        if isinstance(run.optimizer, AdamW)
        else torch.optim.SGD(one.parameters(), lr=0.1, momentum=0.9, weight_decay=0.1)
        for one in models
    ]
    for _ in range(run.total * whole.steps_per_epoch(SAMPLES)):
        for worker, one in enumerate(models):
            one.zero_grad()
            for rows in point.batch(worker)[0][:, 0].long().chunk(parts):
                (loss(one, rows) / parts).backward()  # type: ignore[no-untyped-call]
        for same in zip(*(one.parameters() for one in models), strict=True):
            found = [parameter.grad.to_dense() for parameter in same if parameter.grad is not None]
            for parameter in same if found else ():
                parameter.grad = torch.stack(found).sum(0) / copies
        for one, optimizer in zip(models, optimizers, strict=True):
            nn.utils.clip_grad_norm_(one.parameters(), 1.0)
            optimizer.step()
    states = [one.state_dict() for one in models]
    return {name: torch.stack([state[name].double() for state in states]).mean(0) for name in states[0]}


def assert_trained_like(run: Run, wanted: dict[str, Tensor], tolerance: float = 2e-5) -> None:
    assert run.tensors.keys() == wanted.keys()
    for name, tensor in run.tensors.items():
        if not name.endswith("num_batches_tracked"):
            torch.testing.assert_close(tensor.double(), wanted[name], rtol=tolerance, atol=tolerance, msg=name)


def copies_in(run: Specification) -> int:
    return run.mesh.copies if run.mesh else 1 if run.strategy.name == "pipeline" else run.size


# ---- a decoder with tied embeddings, a mask, padding, and a head that it does not use


DIVIDED = {
    "zero 1": setting("zero:stage=1", batch_size=2, accumulate=3, epochs=1),
    "zero 2": setting("zero:stage=2", batch_size=1, accumulate=4, epochs=1),
    "zero 3": setting("zero:stage=3", 3, batch_size=2, accumulate=2),
    "pipeline": setting("pipeline"),
    "chunks": setting("pipeline:schedule=interleaved,micro_batches=4", epochs=1),
    "late gradients": setting("pipeline:schedule=zero-bubble,micro_batches=3", 3),
    "shares of stages": setting("zero:stage=1", 4, mesh=Mesh(data=2, pipeline=2), batch_size=3, epochs=1),
    "adamw": setting("zero:stage=3", optimizer=AdamW(weight_decay=0.1, clip_norm=1.0)),
}


ACCOUNTS = ("bytes_sent", "messages_sent", "memory")


@pytest.mark.parametrize("case", DIVIDED)
def test_a_decoder_trains_as_in_a_plain_loop(case: str, tmp_path: Path) -> None:
    """The loop computes each batch at once, so every token counts the same. A dry run has the run's accounts."""
    model, specification = built(Decoder), DIVIDED[case]
    run = train(specification, texts(model), tmp_path / "run")
    assert_trained_like(run, plain_loop(model, of_texts, specification, copies_in(specification)), 1e-4)
    assert torch.equal(run.tensors["unused.weight"], model.state_dict()["unused.weight"])
    assert torch.equal(run.tensors["head.weight"], run.tensors["words.weight"])
    if case in ("zero 1", "zero 3", "pipeline", "late gradients"):
        dry = lab.dry_run(specification, task=texts(model))
        assert dry.seconds == pytest.approx(run.history[-1]["seconds"], rel=1e-9)
        for ours, ledger in zip(run.ledger["nodes"], dry.ledgers.values(), strict=True):
            assert [ours[key] for key in ACCOUNTS] == [getattr(ledger, key) for key in ACCOUNTS]


@pytest.mark.parametrize(("variant", "workers"), [("pipeline", 2), ("zero", 1)])
def test_the_training_loss_is_that_of_the_whole_batch(variant: str, workers: int, tmp_path: Path) -> None:
    model, specification = built(Decoder), setting(variant, workers, batch_size=12 // workers, accumulate=2, epochs=1)
    run = train(specification, texts(model), tmp_path / "run")
    assert run.history[-1]["train_loss"] == pytest.approx(of_texts(model, torch.arange(SAMPLES)).item(), rel=1e-5)


def test_zero_draws_the_random_numbers_of_all_reduce(tmp_path: Path) -> None:
    task = texts(built(lambda: Decoder(0.3)))
    divided = train(setting("zero:stage=3", batch_size=6, accumulate=2), task, tmp_path / "divided")
    whole = train(setting("all-reduce", batch_size=6, accumulate=2), task, tmp_path / "whole")
    assert distance(whole.weights, divided.weights) <= 1e-5


@pytest.mark.parametrize("variant", ["zero:stage=3", "pipeline:micro_batches=2"])
def test_a_resumed_run_is_uninterrupted(variant: str, tmp_path: Path) -> None:
    task, specification = texts(built(lambda: Decoder(0.3))), setting(variant, batch_size=6)
    whole = train(specification, task, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        train(specification, task, tmp_path / "broken", observer=Interrupt(1))
    assert Run(lab.resume(tmp_path / "broken", task=task)).files() == whole.files()


def test_a_run_that_began_with_one_block_goes_on_with_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Version 0.1.0 did so. Each worker's share was as long as it is today, but of other weights."""
    task, specification = points(built(lambda: Stack(dense(), dense()))), setting("zero")
    with monkeypatch.context() as earlier:
        earlier.setattr(Architecture, "no_chain", "")
        whole = train(specification, task, tmp_path / "whole")
        with pytest.raises(KeyboardInterrupt):
            train(specification, task, tmp_path / "broken", observer=Interrupt(1))
    stopped = RunFolder(tmp_path / "broken")
    as_of_release(stopped.path, "0.1.0")
    assert Run(lab.resume(stopped.path, task=task)).files() == whole.files()


def test_what_workers_send_and_hold() -> None:
    model, options = built(Decoder), {"epochs": 1, "batch_size": SAMPLES // 2, "optimizer": SGD()}
    whole, block = (
        4 * sum(one.numel() for one in part.parameters()) for part in (model, model.get_submodule("blocks.0"))
    )
    zero = lab.dry_run(specify("zero:stage=3", 2, **options), task=texts(model)).ledgers[0]
    outer = whole - 4 * block
    assert zero.bytes_sent == (2 * outer + 3 * 4 * block) / 2  # the outer weights stay for the backward pass
    assert zero.memory["weights"] == zero.memory["gradients"] == whole / 2 + outer + block
    first, last = lab.dry_run(specify("pipeline", 2, **options), task=texts(model)).ledgers.values()
    tied = outer - 4 * 2 * WIDTH
    assert first.bytes_sent == last.bytes_sent - 4 == 4 * SAMPLES * LENGTH * WIDTH + tied
    assert first.memory["weights"] + last.memory["weights"] == whole + tied


@pytest.mark.parametrize("case", ["zero 2", "chunks"])
def test_processes_agree(case: str, pool: Callable[[int], ProcessPool], tmp_path: Path) -> None:
    task = texts(built(lambda: Decoder(0.3)))
    simulated, real = (
        train(DIVIDED[case], task, tmp_path / "simulated"),
        pool(2).train(DIVIDED[case], task, tmp_path / "real"),
    )
    assert distance(simulated.weights, real.weights) <= 1e-6
    for ours, theirs in zip(simulated.ledger["nodes"], real.ledger["nodes"], strict=True):
        assert [ours[key] for key in ACCOUNTS] == [theirs[key] for key in ACCOUNTS]


def test_weights_stay_tied_in_a_model_that_is_too_large_to_try_on_the_processor() -> None:
    def large() -> nn.Module:
        model = nn.Sequential(nn.Linear(WIDTH, 1024), *(nn.Linear(1024, 1024) for _ in range(2)), nn.Linear(1024, 3))
        model[2].weight = model[1].weight
        return model

    parallel_plan = lab.prepare(setting("zero"), points(large)).placement.parallel_plan
    assert parallel_plan
    places = torch.cat([parallel_plan.places(rank).take(torch.arange(parallel_plan.size)) for rank in range(2)])
    assert torch.equal(places.sort().values, torch.arange(sum(one.numel() for one in large().parameters())))


# ---- the state of a model


class Drifting(nn.Module):
    """Has a buffer that it assigns, one of whole numbers, and one that it changes in place and multiplies by."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(WIDTH, WIDTH)
        self.mean: Tensor = nn.Buffer(torch.zeros(WIDTH))
        self.steps: Tensor = nn.Buffer(torch.tensor(0))
        self.scale: Tensor = nn.Buffer(torch.ones(()))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.mean = 0.5 * self.mean + 0.5 * x.detach().mean(0)
            self.steps += 1
            self.scale.mul_(0.95)
        return torch.tanh(self.layer(x - self.mean) * self.scale * (self.steps / 4).clamp(max=1))


class Stack(nn.Module):
    def __init__(self, *blocks: nn.Module) -> None:
        super().__init__()
        self.blocks, self.head = nn.ModuleList(blocks), nn.Linear(WIDTH, 3)

    def forward(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            x = block(x)
        logits: Tensor = self.head(x)
        return logits


def dense() -> nn.Module:
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh())


class FrozenNorm(nn.Sequential):
    """Keeps its batch norm in evaluation mode, and arrives in it altogether."""

    def __init__(self) -> None:
        super().__init__(dense(), nn.BatchNorm1d(WIDTH), dense(), nn.BatchNorm1d(WIDTH), nn.Linear(WIDTH, 3))
        self.eval()

    def train(self, mode: bool = True) -> "FrozenNorm":
        super().train(mode)
        self[1].eval()
        return self


class Rounded(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(WIDTH, WIDTH).bfloat16()

    def forward(self, x: Tensor) -> Tensor:
        return torch.tanh(self.layer(x.bfloat16()).float())


class Spare(nn.Linear):
    def __init__(self) -> None:
        super().__init__(WIDTH, WIDTH)
        self.spare = nn.Linear(5, 5)


def tied() -> nn.Module:
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 3))
    model[2].weight = model[0].weight
    return model


STATES: dict[str, Callable[[], nn.Module]] = {
    "buffers in a list": lambda: Stack(Drifting(), Drifting()),
    "buffers in a chain": lambda: nn.Sequential(Drifting(), Drifting(), nn.Linear(WIDTH, 3)),
    "own training mode": FrozenNorm,
    "bfloat16 in a list": lambda: Stack(dense(), Rounded(), Rounded()),
    "bfloat16 in a chain": lambda: nn.Sequential(dense(), Rounded(), nn.Linear(WIDTH, 3)),
    "frozen start": lambda: Stack(dense().requires_grad_(False), dense()),
    "unused in a chain": lambda: nn.Sequential(Spare(), nn.Tanh(), Spare(), nn.Linear(WIDTH, 3)),
    "tied chain": tied,
}


@pytest.mark.parametrize("variant", ["zero:stage=3", "pipeline:schedule=gpipe,micro_batches=1"])
@pytest.mark.parametrize("case", STATES)
def test_the_state_of_a_model_changes_as_in_a_plain_loop(case: str, variant: str, tmp_path: Path) -> None:
    model, specification = built(STATES[case]), setting(variant, batch_size=3, accumulate=2)
    copies = copies_in(specification)
    wanted = plain_loop(model, of_points, specification, copies, parts=2)
    run = train(specification, points(model), tmp_path / "run")
    assert_trained_like(run, wanted, 1e-2 if "bfloat16" in case else 2e-5)


@pytest.mark.parametrize("variant", ["zero:stage=1", "zero:stage=2", "pipeline:micro_batches=2", "tensor-parallel"])
def test_class_weights_count_as_in_the_whole_batch(variant: str, tmp_path: Path) -> None:
    model = built(lambda: nn.Sequential(dense(), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 3)))
    loss, specification = (
        nn.CrossEntropyLoss(torch.tensor([0.0, 1.0, 10.0])),
        setting(variant, batch_size=2, accumulate=3),
    )
    copies = 2 if variant.startswith("zero") else 1
    wanted = plain_loop(model, lambda model, rows: loss(model(POINTS[rows]), CLASSES[rows]), specification, copies)
    assert_trained_like(train(specification, points(model, loss=loss), tmp_path / "run"), wanted)


class Noisy(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x + torch.randn_like(x)


def test_every_layer_has_seeded_random_numbers(tmp_path: Path) -> None:
    task = points(built(lambda: nn.Sequential(dense(), Noisy(), nn.Linear(WIDTH, 3), Noisy())))
    first = train(setting("pipeline"), task, tmp_path / "first")
    torch.rand(1)
    assert train(setting("pipeline"), task, tmp_path / "second").files() == first.files()


# ---- forward passes that are more than one block after another


class Skips(Stack):
    def forward(self, x: Tensor) -> Tensor:
        first = self.blocks[0](x)
        logits: Tensor = self.head(self.blocks[2](self.blocks[1](first)) + first)
        return logits


class Experts(Stack):
    """Each worker's batch needs other blocks."""

    def forward(self, x: Tensor) -> Tensor:
        hidden = torch.zeros_like(x)
        for number, expert in enumerate(self.blocks):
            if (rows := x.argmax(1) == number).any():
                hidden[rows] = expert(x[rows])
        logits: Tensor = self.head(hidden)
        return logits


class Recomputed(Stack):
    def forward(self, x: Tensor) -> Tensor:
        x = checkpoint(self.blocks[1], self.blocks[0](x), use_reentrant=True)
        x = checkpoint(self.blocks[2], x, use_reentrant=False)
        logits: Tensor = self.head(checkpoint(lambda x: self.blocks[4](self.blocks[3](x)), x, use_reentrant=False))
        return logits


class Twice(Stack):
    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.head(self.blocks[1](self.blocks[0](self.blocks[1](x))))
        return logits


class Sparse(Stack):
    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.head(self.blocks[1](self.blocks[0](x.argmax(1))))
        return logits


FLOWS: dict[str, Callable[[], nn.Module]] = {
    "skips": lambda: Skips(dense(), dense(), dense()),
    "experts": lambda: Experts(*(dense() for _ in range(WIDTH))),
    "recomputed": lambda: Recomputed(*(dense() for _ in range(5))),
    "twice": lambda: Twice(dense(), dense()),
    "sparse": lambda: Sparse(nn.Embedding(40, WIDTH, sparse=True), dense()),
}


@pytest.mark.parametrize("case", FLOWS)
def test_zero_takes_any_forward_pass(case: str, tmp_path: Path) -> None:
    model, specification = built(FLOWS[case]), setting("zero:stage=3")
    assert_trained_like(
        train(specification, points(model), tmp_path / "run"), plain_loop(model, of_points, specification, 2)
    )


def test_a_pipeline_is_cut_where_only_one_tensor_flows_on(tmp_path: Path) -> None:
    model, specification = built(FLOWS["skips"]), setting("pipeline:micro_batches=2")
    run = train(specification, points(model), tmp_path / "run")
    assert_trained_like(run, plain_loop(model, of_points, specification, 1))


def penalised(model: nn.Module, rows: Tensor) -> Tensor:
    return of_points(model, rows) + 0.1 * torch.stack([one.square().sum() for one in model.parameters()]).sum()


@pytest.mark.parametrize("variant", ["zero:stage=3", "pipeline:micro_batches=2"])
def test_a_step_that_uses_all_weights_after_the_blocks(variant: str, tmp_path: Path) -> None:
    model, specification = built(lambda: Stack(dense(), dense())), setting(variant)
    run = train(
        specification, Task(model=model, train=range(SAMPLES), test=range(SAMPLES), step=penalised), tmp_path / "run"
    )
    assert_trained_like(run, plain_loop(model, penalised, specification, copies_in(specification)))


class Hides(Stack):
    """Passes a number from its first block to its end, outside any tensor."""

    def forward(self, x: Tensor) -> Tensor:
        first = self.blocks[0](x)
        scale = first.abs().mean().item()
        logits: Tensor = self.head(self.blocks[1](first)) * scale
        return logits


class Sums(Stack):
    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.head(self.blocks[0](x) + self.blocks[1](x))
        return logits


class Clamps(Stack):
    def forward(self, x: Tensor) -> Tensor:
        self.head.weight.data.clamp_(-0.1, 0.1)
        return super().forward(x)


@pytest.mark.parametrize(
    ("build", "variant", "message"),
    [
        (FLOWS["twice"], "pipeline", "1 block is too short for a pipeline"),
        (lambda: Sums(dense(), dense()), "pipeline", "needs more of what came before its block 'blocks.1'"),
        (
            lambda: Hides(dense(), dense()),
            "pipeline",
            "blocks pass on more than their first input, which changes the loss",
        ),
        (lambda: Stack(dense(), dense()), "tensor-parallel", "only split the layers of an nn.Sequential"),
        (STATES["buffers in a list"], "pipeline", "changes its buffer 'mean' in each forward pass"),
        (lambda: Clamps(dense(), dense()), "zero", "changes its parameter 'head.weight' itself"),
    ],
)
def test_what_would_be_wrong_is_refused(build: Any, variant: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=message):
        train(setting(variant), points(built(build)), tmp_path / "run")
    assert not (tmp_path / "run").exists()


class TurnsAround(Stack):
    def forward(self, x: Tensor) -> Tensor:
        for block in reversed(self.blocks) if self.training and len(x) == 3 else self.blocks:
            x = block(x)
        logits: Tensor = self.head(x)
        return logits


def test_another_order_of_blocks_stops_the_run_and_its_threads(tmp_path: Path) -> None:
    model = built(lambda: TurnsAround(dense(), dense(), dense()))
    gc.collect()
    before = set(threading.enumerate())
    with pytest.raises(RunError, match=r"at another point than in its first step: use --strategy\.stage 1"):
        train(setting("zero:stage=3", batch_size=3), points(model), tmp_path / "stopped")
    gc.collect()
    assert set(threading.enumerate()) <= before
    specification = setting("zero:stage=1", batch_size=3)
    assert_trained_like(
        train(specification, points(model), tmp_path / "run"), plain_loop(model, of_points, specification, 2)
    )


# ---- Hugging Face


def transformer(name: str) -> nn.Module:
    """A tiny model without dropout."""
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": WORDS, "hidden_size": WIDTH, "num_hidden_layers": 3, "num_attention_heads": 2}
    options = {
        "GPT2LMHeadModel": {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0, "bos_token_id": 0, "eos_token_id": 0},
        "LlamaForCausalLM": {"intermediate_size": 16, "tie_word_embeddings": True},
        "BertForMaskedLM": {"intermediate_size": 16, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0},
        "DistilBertForMaskedLM": {"hidden_dim": 16, "dropout": 0.0, "attention_dropout": 0.0},
    }[name]
    kind = getattr(transformers, name)
    return built(lambda: kind(kind.config_class(**sizes, **options)))


@pytest.mark.parametrize(
    ("name", "case"),
    [
        *product(["GPT2LMHeadModel", "LlamaForCausalLM"], ["zero 3", "late gradients"]),
        *(("BertForMaskedLM", "late gradients"), ("DistilBertForMaskedLM", "zero 3")),
    ],
)
def test_transformers_train_as_in_a_plain_loop(name: str, case: str, tmp_path: Path) -> None:
    model, specification = transformer(name), replace(DIVIDED[case], epochs=1)
    if name == "LlamaForCausalLM":
        model.gradient_checkpointing_enable()  # type: ignore[operator]
    run = train(specification, texts(model), tmp_path / "run")
    assert_trained_like(run, plain_loop(model, of_texts, specification, copies_in(specification)), 1e-4)


def test_a_pipeline_of_a_model_that_is_tried_without_its_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Then nothing shows that the frequencies of Llama's positions, which all stages need, are constant."""
    monkeypatch.setattr(models, "LARGE", 0)
    model, specification = transformer("LlamaForCausalLM"), replace(DIVIDED["late gradients"], epochs=1)
    task = Task(model=model, train={"input_ids": TOKENS, "labels": LABELS}, test=TEXTS)
    wanted = plain_loop(model, lambda model, rows: model(TOKENS[rows], labels=LABELS[rows]).loss, specification, 1)
    run, dry = train(specification, task, tmp_path / "run"), lab.dry_run(specification, task=task)
    assert_trained_like(run, wanted, 1e-4)
    assert sum(ledger.bytes_sent for ledger in dry.ledgers.values()) == run.history[-1]["bytes"]
