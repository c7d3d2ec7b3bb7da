"""Folders as people arrange them give the samples that they mean. For clean ones, the library datasets is right."""

from collections import Counter
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from manyhands import load_task
from manyhands.plugins.zoo.datasets.folders import files_in
from manyhands.plugins.zoo.datasets.hub_images import decode, eight_bits, white_of
from manyhands.plugins.zoo.datasets.image_folder import image_parts
from manyhands.plugins.zoo.datasets.image_table import described_parts
from manyhands.plugins.zoo.datasets.text_folder import text_parts
from manyhands.trainer.recognition.data import data_digest
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow

datasets = pytest.importorskip("datasets")
Image = pytest.importorskip("PIL.Image")


def fill(folder: Path, layout: str, each: int = 2) -> None:
    """Images in each of the folders between commas. The pixels of an image are its number."""
    for place, name in enumerate(layout.split(",")):
        (folder / name).mkdir(parents=True, exist_ok=True)
        for number in range(each):
            Image.new("L", (4, 4), place * each + number).save(folder / name / f"{number}.png")


def counted(parts: dict[str, Any]) -> dict[str, dict[str, int]]:
    return {part: dict(Counter(columns["label"])) for part, columns in parts.items()}


BOTH = {"train": {"cat": 2, "dog": 2}, "test": {"cat": 2, "dog": 2}}


@pytest.mark.parametrize(
    ("layout", "wanted"),
    [
        ("Train/cat,Train/dog,Test/cat,Test/dog", BOTH),
        ("TRAINING SET/cat,TRAINING SET/dog,testset/cat,testset/dog", BOTH),
        ("x/seg_train/seg_train/cat,x/seg_train/seg_train/dog,x/seg_test/cat,x/seg_test/dog,x/seg_pred", BOTH),
        ("training/train/cat,training/train/dog,training/test/cat,training/test/dog", BOTH),
        ("cat/train,cat/test,dog/train,dog/test", BOTH),
        ("train/cat,train/dog,test/ Cat,test/DOG,__MACOSX/train/cat,train/.ipynb_checkpoints", BOTH),
        ("train/cat/images,train/dog/images,test/cat,test/dog", BOTH),
        ("train/cat/anna,train/dog/ben,test/cat/carl,test/dog/dora", BOTH),
        ("train/cat,train/dog,Val/cat,test/unknown", {"train": BOTH["train"], "validation": {"cat": 2}}),
        ("train/cat,train/dog,holdout/cat", {"train": BOTH["train"], "holdout": {"cat": 2}}),
        ("train_val/cat,train_val/dog,test/cat,test/dog", BOTH),
        ("learn/cat,learn/dog,test/cat,test/dog", {"learn": BOTH["train"], "test": BOTH["test"]}),
        ("train/test,train/train,test/test,test/train", {part: {"test": 2, "train": 2} for part in BOTH}),
        ("bus,train,test,None", {"train": {"bus": 2, "train": 2, "test": 2, "None": 2}}),
        ("train,test tube", {"train": {"train": 2, "test tube": 2}}),
        ("bus,car,train/steam,train/diesel", {"train": {"bus": 2, "car": 2, "train": 4}}),
        ("cat,cat ,dog,dog/more", {"train": {"cat": 4, "dog": 4}}),
        ("caf\u00e9,cafe\u0301 ,tea", {"train": {"café": 4, "tea": 2}}),
    ],
)
@pytest.mark.parametrize("as_hub", [False, True])
def test_parts_and_classes(layout: str, wanted: Any, as_hub: bool, tmp_path: Path) -> None:
    files = [Path(name, f"{number}.png") for name in layout.split(",") for number in range(2)]
    if "__MACOSX" in layout:
        fill(tmp_path, layout)
        files = files_in(tmp_path)
    assert counted(image_parts(tmp_path, files, {}, as_hub)) == wanted


@pytest.mark.parametrize(
    ("layout", "words"),
    [
        ("train,test", "has no classes"),
        ("cat", "has no classes"),
        ("cat,dog,.", r"0\.png has no class"),
        ("train/cat,train/dog,test/cat,test", r"0\.png has no class"),
        ("cat,dog,cat/test", "is in a folder called test, but would be trained on"),
    ],
)
def test_unclear_folders_are_refused(layout: str, words: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=words):
        image_parts(tmp_path, [Path(name, "0.png") for name in layout.split(",")], {}, as_hub=True)


def test_one_other_name_does_not_merge_the_parts_in_names_of_files(tmp_path: Path) -> None:
    names = [Path(kind, f"{part}_{number}.png") for kind in ("bus", "train") for part in BOTH for number in range(2)]
    found = image_parts(tmp_path, [*names, Path("bus/logo.png")], {}, as_hub=True)
    assert counted(found) == {part: {"bus": 2, "train": 2} for part in BOTH}
    names = [Path(kind, f"{kind}_{number}.png") for kind in ("train", "test tube") for number in range(2)]
    assert counted(image_parts(tmp_path, names, {}, as_hub=True)) == {"train": {"train": 2, "test tube": 2}}


def test_folders_in_folders_need_a_choice(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    files = [Path(animal, day, "0.png") for animal in ("cat", "dog") for day in ("monday", "friday")]
    image_parts(tmp_path, files, {}, as_hub=True)
    assert "for those like 'cat', add the option targets=outer" in capsys.readouterr().err
    assert image_parts(tmp_path, files, {"targets": "outer"}, True)["train"]["outer"] == ["cat", "cat", "dog", "dog"]


def test_a_folder_for_the_test_is_not_trained_on(tmp_path: Path) -> None:
    fill(tmp_path, "cat,dog,later/cat")
    found = image_parts(tmp_path, files_in(tmp_path), {"test": "later"}, as_hub=True)
    assert counted(found) == {"train": BOTH["train"], "later": {"cat": 2}}


def test_a_run_says_what_it_found_and_sees_changes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    fill(tmp_path, "Train/bus,Train/train,Test/Bus,Test/train")
    task = load_task(f"hf:{tmp_path}/logistic")
    assert task.train.inputs[:, 0, 0, 0].tolist() == [0, 1, 2, 3]
    assert sorted(task.test.inputs[:, 0, 0, 0].tolist()) == [4, 5, 6, 7]
    assert capsys.readouterr().err.splitlines() == [
        f"{tmp_path}: found train (4 images), test (4 images). The run trains on train and tests on test.",
        f"{tmp_path}: 2 classes (samples for training + test): bus (2 + 2), train (2 + 2)",
    ]
    fill(tmp_path, "Test/tram")
    assert load_task(f"hf:{tmp_path}/logistic").classes == ("bus", "train", "tram")
    assert "the class 'tram' is only in the test" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("layout", "part", "metadata"),
    [
        ("train/cat,train/cat food,train/Zebra,val/cat", "train", False),
        ("data/training/10,data/training/9,data/testing/9", "train[25%:]+test[:1]", False),
        ("train,test", "train", True),
    ],
)
def test_clean_folders_have_the_samples_of_the_library(layout: str, part: str, metadata: bool, tmp_path: Path) -> None:
    fill(folder := tmp_path / "photos", layout, each=12)
    for name in layout.split(",") * metadata:
        rows = "".join(f"{number * 5 % 12}.png,{number % 3 * 5}\n" for number in range(12))
        (folder / name / "metadata.csv").write_text(f"file_name,label\n{rows}")
    wanted = datasets.load_dataset(str(folder), split=part, cache_dir=str(tmp_path / "cache"))
    task = load_task(f"hf:{folder}/logistic:train={part},test={'validation' if 'val' in layout else 'test'}")
    assert task.train.inputs[:, 0, 0, 0].tolist() == [image.getpixel((0, 0)) for image in wanted["image"]]
    assert task.classes == (("0", "5", "10") if metadata else tuple(wanted.features["label"].names))
    assert task.train.targets.tolist() == [label // 5 if metadata else label for label in wanted["label"]]


# ---- metadata


def described(folder: Path, content: str, name: str = "metadata.csv", **options: str) -> dict[str, Any]:
    fill(folder, "a", each=3)
    (folder / name).write_text(content, encoding="cp1252")
    return described_parts(folder, files_in(folder), options)


@pytest.mark.parametrize(
    ("content", "labels"),
    [
        ("file_name,label\na/0.png,None\na/1.png,Mild\na/2.png,NA", ["None", "Mild", "NA"]),
        ("File Name;Label\na\\0.png;Zoë\n./a/1.png ; Zoë \n\na/2.png;b", ["Zoë", "Zoë", "b"]),
        ("file_name,label\na/0.png,10\na/1.png,\na/2.png,9.0", [10, None, 9]),
        ("file_name,label\na/0.png,TRUE\na/1.png,false\na/2.png,", [True, False, None]),
        ('{"file_name": "a/0.png", "label": "01"}\n{"file_name": "a/1.png", "label": "1"}', ["01", "1"]),
    ],
)
def test_the_classes_in_metadata(content: str, labels: list[Any], tmp_path: Path) -> None:
    found = described(tmp_path, content, "metadata.jsonl" if content[0] == "{" else "Metadata.CSV")
    images = [str(tmp_path / "a" / f"{number}.png") for number in range(len(labels))]
    assert found == {"train": {"image": images, "label": labels}}


def test_metadata_can_state_the_parts(tmp_path: Path) -> None:
    found = described(tmp_path, "file_name,label,split\na/0.png,x,Test\na/1.png,x,train\na/2.png,y,train")
    assert counted(found) == {"train": {"x": 1, "y": 1}, "test": {"x": 1}}


@pytest.mark.parametrize(
    ("layout", "wanted"),
    [
        ("train/bus,train/train,test/bus,test/train", {"train": {0: 2, 1: 2}, "test": {0: 2, 1: 2}}),
        ("train/bus,train/test tube,test/bus,test/test tube", {"train": {0: 2, 1: 2}, "test": {0: 2, 1: 2}}),
        ("train/bus,train/test tube", {"train": {0: 2, 1: 2}}),
        ("bus,train", {"train": {0: 2, 1: 2}}),
    ],
)
@pytest.mark.parametrize("one_table", [False, True])
def test_a_class_in_metadata_is_no_part(layout: str, wanted: Any, one_table: bool, tmp_path: Path) -> None:
    fill(tmp_path, layout)
    for place, name in enumerate(layout.split(",")):
        table, folder = ("metadata.csv", name) if one_table else (f"{name}/metadata.csv", ".")
        with (tmp_path / table).open("a") as file:
            file.write(f"file_name,label\n{folder}/0.png,{place % 2}\n{folder}/1.png,{place % 2}\n")
    assert counted(described_parts(tmp_path, files_in(tmp_path), {})) == wanted


def test_a_third_folder_in_metadata_does_not_merge_the_parts(tmp_path: Path) -> None:
    fill(tmp_path, "train,test,extra")
    rows = [f"{name}/{number}.png,{number}" for name in ("train", "test", "extra") for number in range(2)]
    found = described(tmp_path, "\n".join(["file_name,label", *rows]))
    assert counted(found) == {part: {0: 1, 1: 1} for part in ("train", "test", "extra")}


@pytest.mark.parametrize(
    ("column", "cells", "parts"),
    [
        ("split", ["trainval", "test", "test"], ["test", "trainval"]),
        ("split", ["train", "test", "unlabeled"], ["train", "test", "unlabeled"]),
        ("Usage", ["Training", "PublicTest", "Training"], ["train", "test"]),
        ("dataset", ["usps", "mnist_train", "usps"], ["train"]),
    ],
)
def test_other_words_for_parts_in_metadata(column: str, cells: list[str], parts: list[str], tmp_path: Path) -> None:
    rows = [f"a/{number}.png,x,{cell}" for number, cell in enumerate(cells)]
    assert list(described(tmp_path, "\n".join([f"file_name,label,{column}", *rows]))) == parts


def test_the_class_minus_one_is_not_skipped_silently(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    described(tmp_path, "file_name,label\na/0.png,0\na/1.png,-1\na/2.png,1")
    assert "line 3: -1 means that there is no class" in capsys.readouterr().err


def test_other_metadata_beside_the_parts_is_skipped(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    fill(tmp_path, "train/cat,train/dog,test/cat,test/dog")
    (tmp_path / "metadata.csv").write_text("image id,width\n1,4\n")
    assert load_task(f"hf:{tmp_path}/logistic").classes == ("cat", "dog")
    assert "metadata.csv is skipped" in capsys.readouterr().err


def test_metadata_of_the_test_alone_is_not_for_training(tmp_path: Path) -> None:
    fill(tmp_path, "test")
    assert counted(described(tmp_path, "file_name,label\n0.png,x", "test/metadata.csv")) == {"test": {"x": 1}}


@pytest.mark.parametrize(
    ("rows", "words"),
    [
        ("a/7.png,x,train,w", "line 3: there is no image 'a/7.png'"),
        ("../0.png,x,train,w", "line 3: '../0.png' is outside"),
        ("a/1.png,x,train,", "line 3: 'writer' is missing"),
        ("a/1.png,x,,w", "line 3: 'split' must be"),
        ("a/0.png,x,test,w", "line 3: this image of the part test is also for training"),
    ],
)
def test_mistakes_in_metadata_have_a_line(rows: str, words: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=f"metadata.csv, {words}"):
        described(tmp_path, f"file_name,label,split,writer\na/0.png,y,train,w\n{rows}", groups="writer")


# ---- pixels


def shown(image: Any, file: Path, **options: Any) -> list[Any]:
    image.save(file, **options)
    name, found = decode({"path": str(file), "bytes": None})
    return list(np.atleast_3d(np.asarray(eight_bits(name, found, white_of([found]))))[0, :, 0])


@pytest.mark.parametrize("mode", ["RGBA", "LA", "P"])
@pytest.mark.parametrize("hidden", [0, 255])
@pytest.mark.parametrize(("ink", "wanted"), [(0, [0, 127, 255]), (255, [255, 128, 0])])
def test_drawings_on_a_transparent_ground(mode: str, hidden: int, ink: int, wanted: list[int], tmp_path: Path) -> None:
    pixels = np.array([[[ink] * 3 + [255], [ink] * 3 + [128], [hidden] * 3 + [0]]], np.uint8)
    if mode == "P":
        image = Image.frombytes("P", (3, 1), bytes(range(3)))
        image.putpalette(pixels.tobytes(), "RGBA")
    else:
        image = Image.fromarray(pixels).convert(mode)
    assert shown(image, tmp_path / "a.png") == wanted


@pytest.mark.parametrize("suffix", ["png", "tif", "pgm"])
@pytest.mark.parametrize("white", [255, 4095, 65535])
def test_sixteen_bits(suffix: str, white: int, tmp_path: Path) -> None:
    image = Image.fromarray(np.array([[0, white // 5, white]], np.uint16))
    assert shown(image, tmp_path / f"a.{suffix}") == [0, 51, 255]


def test_all_images_with_sixteen_bits_have_one_scale(tmp_path: Path) -> None:
    for name, value in {"train/dark": 257, "train/light": 200 * 257, "test/dark": 2 * 257}.items():
        (tmp_path / name).mkdir(parents=True)
        Image.fromarray(np.full((4, 4), value, np.uint16)).save(tmp_path / name / "0.png")
    assert load_task(f"hf:{tmp_path}/logistic").train.inputs[:, 0, 0, 0].tolist() == [1, 200]


def test_photos_are_turned(tmp_path: Path) -> None:
    exif = Image.Exif()
    exif[0x0112] = 6  # the left edge is the top
    assert shown(Image.fromarray(np.array([[1], [2]], np.uint8)), tmp_path / "a.png", exif=exif) == [2, 1]


# ---- texts


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_a_folder_of_texts(encoding: str, tmp_path: Path) -> None:
    for name, text in {"Train.txt": " to bé\r\n\r\nNone\r\n", "TEST.TXT": "or not"}.items():
        (tmp_path / name).write_bytes(text.encode(encoding))
    found = text_parts(tmp_path, files_in(tmp_path), {}, tables=True)
    assert found == {"train": {"text": [" to bé", "", "None"]}, "test": {"text": ["or not"]}}


def test_the_title_of_a_book_is_no_part(tmp_path: Path) -> None:
    for name in ("Emma", "The train robbery"):
        (tmp_path / f"{name}.txt").write_text(name)
    assert text_parts(tmp_path, files_in(tmp_path), {}, True) == {"train": {"text": ["Emma", "The train robbery"]}}


def test_texts_in_tables_keep_their_spaces_and_words(tmp_path: Path) -> None:
    (tmp_path / "train.csv").write_text("id;Text\n1; to be\n2;\n3;None\n")
    assert text_parts(tmp_path, files_in(tmp_path), {}, True) == {"train": {"text": [" to be", "None"]}}


def test_the_tables_of_a_folder_can_be_spelled_in_any_case(tmp_path: Path) -> None:
    (tmp_path / "Train.CSV").write_text("x,label\n1,cat\n2,dog\n")
    (tmp_path / "Testing.csv").write_text("x,label\n3,Dog\n")
    task = load_task(f"hf:{tmp_path}/logistic")
    assert (task.classes, task.test.targets.tolist()) == (("cat", "dog"), [1])


@pytest.mark.parametrize("form", ["{0}/{1}/{2}", "x/{0}/{1}/{2}", "{1}/{0}/{2}", "{0}_{1}/{2}", "{0}/{2}/{1}"])
def test_hospitals_are_groups_that_change_nothing_else(tmp_path, form, capsys):
    names = product(("north", "south"), ("train", "test"), ("cat", "dog"))
    fill(tmp_path, ",".join(form.format(*name) for name in names))
    task = load_task(f"{tmp_path}/mlp")
    assert "south are groups. With --partition groups --workers 2" in capsys.readouterr().err
    for samples, groups in ((task.train, task.groups), (task.test, task.test_groups)):
        assert groups.tolist() == (samples.inputs[:, 0, 0, 0] // 8).tolist()
    plain = replace(task, groups=None, test_groups=None, offers_groups=False)
    assert data_digest(task.with_validation(0.5)) == data_digest(plain.with_validation(0.5))


@pytest.mark.parametrize(
    ("layout", "copy"),
    [
        ("cat,dog,pets/cat,pets/dog", "pets"),
        ("cat,dog,old/x/Cat", "old"),
        ("cat,dog,cat/cat", "cat"),
        ("cat/tom,dog/rex,pets/cat/tom,pets/dog/rex", "pets"),
        ("n/cat,n/dog,s/cat,s/dog,pets/n/cat,pets/s/dog", "pets"),
        ("train/cat,train/dog,train/train/cat,train/train/dog,test/cat,test/dog", "train/train"),
    ],
)
def test_a_copy_inside_the_data_set_is_named(tmp_path, layout, copy, capsys):
    fill(tmp_path, layout)
    image_parts(tmp_path, files_in(tmp_path), {}, as_hub=True)
    assert f"{tmp_path / copy} " in capsys.readouterr().err


def test_the_advice_for_hospitals_beside_one_test_keeps_them_all(tmp_path):
    fill(tmp_path, "n/train/cat,n/train/dog,s/train/cat,s/train/dog,test/cat,test/dog")
    with pytest.raises(UserError, match="move all data for training into"):
        load_task(f"{tmp_path}/mlp")
    (tmp_path / "train").mkdir()
    for hospital in "ns":
        (tmp_path / hospital).rename(tmp_path / "train" / hospital)
    task = load_task(f"{tmp_path}/mlp")
    assert (task.classes, task.groups.tolist()) == (("cat", "dog"), [0] * 4 + [1] * 4)
    assert task.test_groups is None


@pytest.mark.parametrize(
    ("south", "words"),
    [("s/train/cat,s/val/cat", "the test has no images of s,"), ("s/cat", "in no folder of a part such as train")],
)
def test_a_hospital_with_other_folders_is_named(tmp_path, south, words, capsys):
    fill(tmp_path, f"n/train/cat,n/train/dog,n/test/cat,n/test/dog,{south}")
    load_task(f"{tmp_path}/mlp")
    assert words in " ".join(capsys.readouterr().err.split())


def test_a_plot_among_tables_is_named(tmp_path):
    fill(tmp_path, "plots")
    (tmp_path / "north.csv").write_text("x,label\n1,0\n")
    with pytest.raises(UserError, match=r"plots.*to train on its tables instead"):
        load_task(f"{tmp_path}/mlp")
