"""Tasks whose model takes several inputs: here an image, and a vector that says which of its rows counts."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from manyhands import RunView, Simulated, Specification, StartingPoint, Task, lab, train
from manyhands.runs.folder import RunFolder
from manyhands.strategies import AllReduce, DataParallel, FedAvg, Moon, Single, Strategy
from manyhands.tasks.partition import Iid, Noise
from manyhands.tasks.task import Augmentation, Samples
from manyhands.trainer.options.traits import traits_of
from manyhands.trainer.runtime import Runtime
from manyhands.utils.errors import UserError
from measured import measure_cost

GENERATOR = torch.Generator().manual_seed(0)
IMAGES = torch.randint(0, 256, (320, 1, 4, 4), generator=GENERATOR, dtype=torch.uint8)
CHOSEN = torch.eye(4)[torch.arange(320) % 4]
TARGETS = ((IMAGES[:, 0].float().mean(2) * CHOSEN).sum(1) > 127).long()


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.rows, self.output = nn.Linear(4, 8), nn.Linear(8, 2)

    def forward(self, images: Tensor, chosen: Tensor) -> Tensor:
        rows = self.rows(images[:, 0]) * chosen[..., None]
        return self.output(rows.sum(1).tanh())  # type: ignore[no-any-return]


def part(start: int, end: int) -> tuple[Tensor, Tensor, Tensor]:
    return IMAGES[start:end], CHOSEN[start:end], TARGETS[start:end]


def task(**options: Any) -> Task:
    scale = {"mean": (0.5,), "std": (0.3,)}
    return Task(**{"model": Net, "train": part(0, 240), "test": part(240, 320), **scale, **options})


def specify(strategy: Strategy, **options: Any) -> Specification:
    length = {"rounds" if strategy.unit == "round" else "epochs": 4}
    workers = 1 if strategy.name == "single" else 3
    return Specification(strategy=strategy, workers=workers, batch_size=8, lr=0.5, **length, **options)


@pytest.mark.parametrize("data", [part(0, 5), TensorDataset(*part(0, 5)), [*zip(*part(0, 5), strict=True)]])
def test_all_inputs_come_before_the_targets(data: object) -> None:
    samples = Samples.of(data)
    assert torch.equal(samples.inputs, IMAGES[:5])
    assert torch.equal(samples.extra[0], CHOSEN[:5])
    assert torch.equal(samples.targets, TARGETS[:5])
    assert torch.equal(samples.parts(2)[1].extra[0], CHOSEN[2:4])
    assert samples.digest != Samples(samples.inputs, samples.targets).digest
    assert samples.digest != replace(samples, extra=(1 - CHOSEN[:5],)).digest


@pytest.mark.slow
def test_only_the_first_is_normalised_and_augmented() -> None:
    mine = task(augmentation=Augmentation(padding=1))
    learner = Runtime(lab.prepare(specify(Single()), mine)).make_learner()
    batch = StartingPoint(specify(Single()), mine)._node(0).next_batch()
    images, chosen, targets = learner.loader.inputs(batch, rank=0)
    plain = mine.unpack(mine.train.each(lambda tensor: tensor[batch.indices]))
    assert images.shape == plain[0].shape
    assert not torch.equal(images, plain[0])
    assert torch.equal(plain[0], (IMAGES[batch.indices] / 255 - 0.5) / 0.3)
    assert torch.equal(chosen, CHOSEN[batch.indices])
    assert torch.equal(targets, TARGETS[batch.indices])


@pytest.mark.slow
def test_one_worker_trains_as_a_plain_loop_does(tmp_path: Path) -> None:
    run = train(specify(Single()), task=task(), out=tmp_path / "run")
    start = StartingPoint(specify(Single()), task())
    optimizer = torch.optim.SGD(start.model.parameters(), lr=0.5)
    for step in range(4 * 30):
        images, chosen, targets = start.batch(0, step)
        optimizer.zero_grad()
        nn.functional.cross_entropy(start.model(images, chosen), targets).backward()
        optimizer.step()
    for name, tensor in RunFolder(run).read_model().items():
        assert torch.allclose(tensor, start.model.state_dict()[name], atol=1e-5)
    accuracy = RunView.read(run).history[-1]["test_accuracy"]
    assert accuracy > 0.8
    assert lab.evaluate(run, task=task()).accuracy == accuracy


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [DataParallel(), FedAvg(), Moon(mu=1.0)], ids=lambda strategy: strategy.name)
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
def test_every_way_to_compute_takes_them(strategy: Strategy, precision: str, tmp_path: Path) -> None:
    """Samples that are sent, local steps, and representations."""
    specification = specify(
        strategy, precision=precision, partition=Iid() if traits_of(strategy).pools_data else Noise(0.1)
    )
    history = RunView.read(train(specification, task=task(), out=tmp_path / "run")).history
    assert history[-1]["test_loss"] < history[0]["test_loss"]


@pytest.mark.slow
def test_a_dry_run_sends_the_same_bytes(tmp_path: Path) -> None:
    specification = specify(DataParallel(), cluster=Simulated())
    real = RunView.read(train(specification, task=task(), out=tmp_path / "run")).history[-1]
    dry = lab.dry_run(specification, task=task())
    assert sum(ledger.bytes_sent for ledger in dry.ledgers.values()) == real["bytes"]


def test_inputs_can_be_listed_as_in_keras() -> None:
    *inputs, targets = part(0, 240)
    assert task(train=(inputs, targets)).train.digest == task().train.digest


def test_operations_are_counted() -> None:
    *inputs, _ = task().unpack(task().train.first(1))
    assert measure_cost(Net(), *inputs).forward_flops == 2 * (4 * 4 * 8 + 8 * 2)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            {"train": (IMAGES, CHOSEN[:9], TARGETS)},
            r"same number of samples, but train\[0\] has 320, train\[1\] has 9",
        ),
        ({"test": (IMAGES, TARGETS)}, r"inputs differ in type or shape: .*\[1, 4, 4\], .*\[4\] and .*\[1, 4, 4\]"),
        (
            {"train": ((IMAGES, CHOSEN[:9]), TARGETS)},
            r"must be \(inputs, targets\), or \(inputs, more inputs, targets\)",
        ),
        ({"train": [(IMAGES[0], 1), (IMAGES[0], CHOSEN[0], 1)]}, r"only one of the items 0 and 1 has \[2\]"),
        (
            {
                "train": part(0, 9)[1:],
                "test": part(0, 9)[1:],
                "mean": None,
                "std": None,
                "augmentation": Augmentation(),
            },
            r"augmentation needs images \[C, H, W\], not inputs of shape \[4\]",
        ),
    ],
)
def test_what_is_no_task(options: dict[str, Any], message: str) -> None:
    with pytest.raises(UserError, match=message) as caught:
        task(**options)
    assert "\n" not in str(caught.value)


class MeanOfWords(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.output = nn.Embedding(20, 8), nn.Linear(8, 2)

    def forward(self, words, mask):
        vectors = self.words(words) * mask[..., None]
        return self.output(vectors.sum(1) / mask.sum(1, keepdim=True))


@pytest.mark.slow
def test_a_model_with_a_padding_mask_learns(tmp_path: Path) -> None:
    generator = torch.Generator().manual_seed(0)
    words = torch.randint(20, (2000, 12), generator=generator)
    lengths = torch.randint(3, 13, (2000,), generator=generator)
    mask = torch.arange(12) < lengths[:, None]
    data = words, mask, (mask & (words < 10)).sum(1) > lengths / 2
    texts = Task(model=MeanOfWords, train=tuple(one[:1500] for one in data), test=tuple(one[1500:] for one in data))
    run = train(specify(AllReduce()), task=texts, out=tmp_path / "run")
    assert RunView.read(run).history[-1]["test_accuracy"] > 0.9


def test_a_model_that_takes_another_number_of_inputs(tmp_path: Path) -> None:
    one = {"train": (IMAGES, TARGETS), "test": (IMAGES, TARGETS)}
    with pytest.raises(UserError, match=r"does not take a batch of shape \[2, 1, 4, 4\]: .*'chosen'"):
        train(specify(AllReduce()), task=task(**one), out=tmp_path / "run")
    with pytest.raises(UserError, match=r"does not take a batch of shape \[2, 1, 4, 4\] and \[2, 4\]: "):
        train(specify(AllReduce()), task=task(model=nn.Flatten), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()
