"""Data sets in the format of the Hugging Face hub, from folders: these tests need no network."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from manyhands import load_task
from manyhands.cli.main import main
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow

datasets = pytest.importorskip("datasets")


@pytest.fixture(scope="module")
def images(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Small pictures of three classes, each with who has drawn it."""
    folder, rng = tmp_path_factory.mktemp("digits"), np.random.default_rng(0)
    features = {"image": datasets.Image(), "label": datasets.ClassLabel(names=["one", "two", "six"])}
    for part, size in (("train", 60), ("test", 30)):
        labels = rng.integers(3, size=size)
        pictures = [rng.integers(80, size=(8, 8), dtype=np.uint8) + 80 * label.astype(np.uint8) for label in labels]
        rows = {"image": pictures, "label": labels, "writer": [f"w{place % 4}" for place in range(size)]}
        typed = datasets.Features(features | {"writer": datasets.Value("string")})
        datasets.Dataset.from_dict(rows, features=typed).to_parquet(folder / f"{part}-00000-of-00001.parquet")
    return folder


def test_images_and_classes_are_those_of_the_files(images: Path) -> None:
    task = load_task(f"hf:{images}/mlp:groups=writer")
    assert task.train.inputs.shape == (60, 1, 8, 8)
    assert task.classes == ("one", "two", "six")
    assert task.mean == pytest.approx([float(task.train.inputs.double().mean()) / 255], rel=1e-5)
    assert task.std == pytest.approx([float(task.train.inputs.double().std(correction=0)) / 255])
    assert task.groups.tolist() == [0, 1, 2, 3] * 15


def test_their_writers_can_be_the_clients(images: Path, tmp_path: Path) -> None:
    name = f"hf:{images}/logistic:groups=writer"
    words = ["train", "--task", name, "--strategy", "fedavg", "--workers", "4", "--partition", "groups"]
    assert main([*words, "--rounds", "20", "--until", "0.8", "--out", str(tmp_path / "run")]) == 0
    assert main(["evaluate", str(tmp_path / "run")]) == 0


def write(file: Path, labels: list[Any], pictures: list[Any] | None = None) -> None:
    """By default, the pixels of an image are its number, and so is its writer, divided by ten."""
    numbers = np.arange(len(labels))
    pictures = pictures or [np.full((4, 4), number, np.uint8) for number in numbers]
    rows = {"image": list(map(datasets.Image().encode_example, pictures)), "label": labels, "writer": numbers // 10}
    datasets.Dataset.from_dict(rows).cast_column("image", datasets.Image()).to_parquet(file)


def test_without_a_part_for_the_test_it_is_one_of_every_ten_samples(tmp_path: Path) -> None:
    write(tmp_path / "train.parquet", [0, 1] * 100)
    task = load_task(f"hf:{tmp_path}/mlp:train=train[:50%],groups=writer")
    trained, tested = (samples.inputs[:, 0, 0, 0] for samples in (task.train, task.test))
    assert sorted(trained.tolist() + tested.tolist()) == list(range(100))
    assert set(task.test.targets.tolist()) == {0, 1}
    assert task.test.targets.tolist() == (tested % 2).tolist()
    assert task.test_groups.tolist() == (tested // 10).tolist()
    assert sorted(task.test_groups) == list(range(10))


def test_a_part_for_training_is_not_also_the_test(images: Path) -> None:
    task = load_task(f"hf:{images}/mlp:train=train+test")
    assert (len(task.train), len(task.test)) == (81, 9)


@pytest.mark.parametrize(("labels", "classes"), [([0, -1, None, 1], ("0", "1")), ([-1, 1], ("-1", "1"))])
def test_samples_without_a_class_are_skipped(labels: list[Any], classes: tuple[str, ...], tmp_path: Path) -> None:
    for part, own in {"train": labels, "test": [-1] * 5, "validation": [1] * 3}.items():
        write(tmp_path / f"{part}.parquet", own)
    task = load_task(f"hf:{tmp_path}/mlp")
    assert (task.classes, task.train.targets.tolist(), len(task.test)) == (classes, [0, 1], 3)


def test_images_can_differ_in_size_and_colour(tmp_path: Path) -> None:
    for part in ("train", "test"):
        pictures = [np.full((4, 4), 7, np.uint8), np.full((6, 9, 3), (1, 2, 3), np.uint8)]
        write(tmp_path / f"{part}.parquet", [0, 1], pictures)
    with pytest.raises(UserError, match="size=32"):
        load_task(f"hf:{tmp_path}/mlp")
    assert load_task(f"hf:{tmp_path}/mlp:size=5").train.inputs[:, :, 4, 4].tolist() == [[7, 7, 7], [1, 2, 3]]


@pytest.mark.parametrize(
    ("label", "picture", "words"),
    [
        (0, b"damaged", "cannot read an image"),
        (0, np.ones((4, 4), np.float32), "not whole numbers"),
        (0.5, b"unread", "neither texts nor whole numbers"),
        ([0, 1], b"unread", "neither texts nor whole numbers"),
    ],
)
def test_unusable_samples_are_refused(label: Any, picture: Any, words: str, tmp_path: Path) -> None:
    write(tmp_path / "train.parquet", [label] * 10, [picture] * 10)
    with pytest.raises(UserError, match=words):
        load_task(f"hf:{tmp_path}/mlp")


def test_images_must_fit_in_memory(images: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("manyhands.utils.machine.machine_memory.memory_gib", lambda: 0.01)
    with pytest.raises(UserError, match="use a smaller size or part"):
        load_task(f"hf:{images}/mlp:size=500")


def test_a_text_is_learnt_character_by_character(tmp_path: Path) -> None:
    for part, text in (("train", ["to be or not to be", "that is the question"] * 20), ("test", ["to sleep"] * 20)):
        datasets.Dataset.from_dict({"line": text}).to_parquet(tmp_path / f"{part}.parquet")
    task = load_task(f"hf:{tmp_path}/gpt:inputs=line,context=16,width=8,heads=2,layers=1")
    assert task.train.inputs.shape[1] == 16
    assert task.metrics[0].name == "loss"


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("lenet5:inputs=picture", "choose the column of the inputs with inputs=COLUMN, one of image, label, writer"),
        ("lenet5:inputs=writer", "the inputs are no images; for texts, use the model gpt"),
        ("lenet5:test=validation", "cannot load validation of"),
        ("gpt", "neither texts nor whole numbers"),
        ("mlp:normalise=yes", "must be true or false"),
        ("lenet6", "unknown task"),
        ("lenet5:width=3", "model 'lenet5' has no option 'width'"),
    ],
)
def test_what_does_not_fit_is_named_in_one_line(images: Path, options: str, words: str) -> None:
    with pytest.raises(UserError) as refusal:
        load_task(f"hf:{images}/{options}")
    assert words in str(refusal.value)
    assert "\n" not in str(refusal.value)
