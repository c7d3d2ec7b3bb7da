import gzip
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from manyhands.plugins.zoo.datasets.catalogue import CARDS, Card
from manyhands.plugins.zoo.datasets.formats import write_idx
from manyhands.plugins.zoo.datasets.registry import check, data_folder, fetch, find_card, inventory, load, show, sketch
from manyhands.utils.errors import UserError
from manyhands.utils.processes import shell

REAL = [name for name, card in CARDS.items() if not card.embedded]


def test_an_idx_set(tiny_idx: Card, tmp_path: Path) -> None:
    train, test = load("tiny-idx", tmp_path / "data")
    assert train.inputs.shape == (6, 1, 5, 4)
    assert test.inputs.shape == (4, 1, 5, 4)
    assert train.inputs.dtype == np.uint8
    assert train.inputs[1, 0, 0].tolist() == [20, 21, 22, 23]
    assert train.targets.dtype == np.int64
    assert train.targets.tolist() == [0, 1, 2, 0, 1, 2]


def test_a_cifar_set(tiny_cifar: Card, tmp_path: Path) -> None:
    train, test = load("tiny-cifar", tmp_path / "data")
    assert train.inputs.shape == (6, 3, 32, 32)
    assert test.inputs.shape == (2, 3, 32, 32)
    assert train.inputs.flags.c_contiguous
    assert train.targets.tolist() == [0, 1, 2, 0, 1, 2]  # fine labels, files in order


def test_an_unknown_name() -> None:
    with pytest.raises(UserError, match="unknown dataset 'mnits': choose from mnist-mini, mnist, fashion-mnist"):
        find_card("mnits")


def truncate(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-5])


def spoil(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[-20] ^= 1
    path.write_bytes(content)


def empty(path: Path) -> None:
    path.write_bytes(b"")


def drop_an_image(path: Path) -> None:
    write_idx(path, np.zeros((5, 5, 4), np.uint8))


def turn(path: Path) -> None:
    write_idx(path, np.zeros((6, 4, 5), np.uint8))


def grow(path: Path) -> None:
    path.write_bytes(path.read_bytes() + bytes(3074))


def not_gzip(path: Path) -> None:
    path.write_bytes(gzip.decompress(path.read_bytes()))


def no_such_class(path: Path) -> None:
    write_idx(path, np.array([0, 1, 2, 3, 0, 1], np.uint8))


@pytest.mark.parametrize(
    ("damage", "file", "message"),
    [
        (truncate, "tiny-idx/train-images.gz", "is not a complete gzip file"),
        (spoil, "tiny-idx/test-images.gz", "is not a complete gzip file"),
        (empty, "tiny-idx/test-labels.gz", "has 0 bytes"),
        (not_gzip, "tiny-idx/test-labels.gz", "is not a complete gzip file"),
        (drop_an_image, "tiny-idx/train-images.gz", "has 5 images .*, but tiny-idx has 6 of shape"),
        (turn, "tiny-idx/train-images.gz", r"of shape \(1, 4, 5\), but .* of shape \(1, 5, 4\)"),
        (no_such_class, "tiny-idx/train-labels.gz", "has a label 3, but tiny-idx ends at 2"),
        (no_such_class, "tiny-idx/test-labels.gz", "has 6 labels, but tiny-idx has 4"),
        (truncate, "tiny-cifar/two.bin", "has 9,217 bytes, not 9,222"),
        (spoil, "tiny-cifar/one.bin", "has the MD5 checksum"),
        (grow, "tiny-cifar/test.bin", "has 9,222 bytes, not 6,148"),
        (empty, "tiny-cifar/test.bin", "has 0 bytes, not 6,148"),
    ],
)
@pytest.mark.usefixtures("tiny_idx", "tiny_cifar")
def test_a_damaged_file(tmp_path: Path, damage: Callable[[Path], None], file: str, message: str) -> None:
    name = file.partition("/")[0]
    damage(tmp_path / "data" / file)
    with pytest.raises(UserError, match=message) as caught:
        load(name, tmp_path / "data")
    text = str(caught.value)
    assert str(tmp_path / "data" / file) in text
    assert text.endswith(
        f": run `manyhands data fetch {name} --data-dir {shell.join([str(tmp_path / 'data')])}` to replace it"
    )
    assert "\n" not in text


@pytest.mark.usefixtures("tiny_idx")
def test_no_data_and_no_network_names_both_ways_out(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"has no complete tiny-idx, .*127\.0\.0\.1: no connection") as caught:
        load("tiny-idx", tmp_path / "elsewhere")
    text = str(caught.value)
    assert "`manyhands data fetch tiny-idx --data-dir " in text
    assert "http://127.0.0.1:9/test-labels.gz" in text
    assert "\n" not in text
    assert list((tmp_path / "elsewhere").iterdir()) == []


def test_where_data_lie(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MANYHANDS_DATA", str(tmp_path / "named"))
    assert data_folder(tmp_path / "given") == tmp_path / "given"
    assert data_folder() == tmp_path / "named"
    monkeypatch.delenv("MANYHANDS_DATA")
    assert "manyhands" in data_folder().parts[-2:]  # on Windows, it is manyhands\Cache


def test_the_embedded_set_is_nowhere_else(tmp_path: Path) -> None:
    train, test = load("mnist-mini", tmp_path)
    assert len(train.targets) == 6_000
    assert np.bincount(test.targets).tolist() == [85, 126, 116, 107, 110, 87, 87, 99, 89, 94]
    assert (fetch("mnist-mini", tmp_path) / CARDS["mnist-mini"].files[0].path).exists()
    assert list(tmp_path.iterdir()) == []


def test_inventory(tiny_idx: Card, tmp_path: Path) -> None:
    (tmp_path / "data" / "tiny-idx" / "test-labels.gz").unlink()
    presences = {presence.card.name: presence for presence in inventory(tmp_path / "data")}
    assert presences["tiny-idx"].missing == ("tiny-idx/test-labels.gz",)
    assert presences["tiny-idx"].folder == tmp_path / "data"
    assert presences["mnist-mini"].missing == ()
    assert len(presences["cifar10"].missing) == 6


@pytest.mark.usefixtures("tiny_cifar")
def test_check(tmp_path: Path) -> None:
    assert [verdict.fault for verdict in check("tiny-cifar", tmp_path / "data")] == [None] * 3
    (tmp_path / "data" / "tiny-cifar" / "two.bin").unlink()
    (tmp_path / "data" / "tiny-cifar" / "test.bin").write_bytes(b"short")
    faults = {verdict.path.name: verdict.fault for verdict in check("tiny-cifar", tmp_path / "data")}
    assert faults == {"one.bin": None, "two.bin": "is missing", "test.bin": "has 5 bytes, not 6,148"}


def test_check_reads_what_has_no_checksum(tiny_cifar: Card, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    test = replace(tiny_cifar.test_files[0], md5=None, contents=())
    monkeypatch.setitem(CARDS, "tiny-cifar", replace(tiny_cifar, test_files=(test,)))
    path = tmp_path / "data" / test.path
    path.write_bytes(b"\xff" * test.size)
    with pytest.raises(UserError, match=r"test\.bin has a label 255, but tiny-cifar ends at 2"):
        check("tiny-cifar", tmp_path / "data")


@pytest.mark.usefixtures("tiny_idx")
def test_show(tmp_path: Path) -> None:
    summary = show("tiny-idx", tmp_path / "data", columns=15)
    assert summary.train_counts == (2, 2, 2)
    assert summary.test_counts == (2, 1, 1)
    assert [len(line) for line in summary.picture.splitlines()] == [14, 14]  # three images, 4 wide, 5 // 2 high


def test_sketch() -> None:
    image = np.zeros((1, 1, 4, 3), np.uint8)
    image[0, 0, :2] = [0, 128, 255]
    image[0, 0, 2:, 2] = [0, 255]
    assert sketch(image) == " ▒█\n  ▒"


@pytest.mark.parametrize("name", [pytest.param(name, marks=pytest.mark.real_data(name)) for name in REAL])
def test_the_real_sets(name: str) -> None:
    card = CARDS[name]
    assert not any(verdict.fault for verdict in check(name))
    train, test = load(name)
    assert train.inputs.shape == (card.train_size, *card.input_shape)
    assert test.inputs.shape == (card.test_size, *card.input_shape)
    for labels in (train.targets, test.targets):
        counts = np.bincount(labels)
        assert len(counts) == len(card.classes)
        if name != "mnist":  # the only one that is not balanced
            assert len(set(counts)) == 1
    for channel, (mean, std) in enumerate(zip(card.mean, card.std, strict=True)):
        pixels = train.inputs[:, channel] / np.float32(255)
        assert pixels.mean(dtype=np.float64) == pytest.approx(mean, abs=6e-4)
        assert pixels.std(dtype=np.float64) == pytest.approx(std, abs=6e-4)


@pytest.mark.real_data("mnist")
def test_class_counts_of_mnist() -> None:
    train, test = load("mnist")
    assert np.bincount(train.targets).tolist() == [5923, 6742, 5958, 6131, 5842, 5421, 5918, 6265, 5851, 5949]
    assert np.bincount(test.targets).tolist() == [980, 1135, 1032, 1010, 982, 892, 958, 1028, 974, 1009]


@pytest.mark.real_data("mnist")
def test_mnist_mini_is_the_first_of_mnist() -> None:
    for mini, whole in zip(load("mnist-mini"), load("mnist"), strict=True):
        assert (mini.inputs == whole.inputs[: len(mini.inputs)]).all()
        assert (mini.targets == whole.targets[: len(mini.targets)]).all()
