"""``augmentation=`` with a function or a module, and ``--augment`` with a task of the user."""

import json
import random
from dataclasses import replace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

from earlier import as_of_release
from manyhands import RunView, StartingPoint, Task, UserError, compare, lab, load_task, resume, train
from manyhands.cli.main import main
from manyhands.runs.folder import RunFolder
from manyhands.tasks.task import Augmentation
from manyhands.trainer.preparation import prepare
from manyhands.trainer.recognition.fingerprint import Fingerprint
from own_loop import DATA, Y, assert_same, mlp, specify, stop_after, trained

pytestmark = pytest.mark.slow

IMAGES = torch.randint(1, 256, (64, 3, 8, 8), generator=torch.Generator().manual_seed(0), dtype=torch.uint8)


def network():
    return nn.Sequential(nn.Flatten(), nn.Linear(192, 3))


def task_of(images=IMAGES, **fields):
    return Task(model=network, train=(images[:48], Y[:48]), test=(images[48:], Y[48:]), **fields)


def noisy(images):
    return images + torch.rand_like(images) * np.random.rand() * random.random()


def first_inputs(task, worker=0, **options):
    return StartingPoint(specify("all-reduce", **options), task).batch(worker)[0]


def test_a_function_gets_the_scaled_inputs_before_they_are_normalised():
    plain = first_inputs(task_of())
    changed = first_inputs(
        task_of(augmentation=lambda images: 1 - images.numpy()[..., ::-1], mean=[1] * 3, std=[2] * 3)
    )
    torch.testing.assert_close(changed, -plain.flip(-1) / 2)


def test_the_random_numbers_differ_by_seed_worker_and_batch():
    task = task_of(torch.zeros(64, 3, 8, 8), augmentation=noisy)
    point = StartingPoint(specify("all-reduce"), task)
    batches = [point.batch(0)[0], point.batch(0)[0], point.batch(1)[0], first_inputs(task, seed=1)]
    assert len({float(batch.sum()) for batch in batches}) == 4
    assert first_inputs(task).equal(batches[0])


@pytest.mark.parametrize("augmentation", [noisy, nn.Dropout(0.5).eval(), lambda images, generator: images // 2])
def test_a_stopped_run_and_processes_give_the_same_weights(augmentation, tmp_path):
    task, options = task_of(augmentation=augmentation), specify("all-reduce")
    whole = trained(options, task, tmp_path / "whole")
    assert not whole["1.weight"].equal(trained(options, task_of(), tmp_path / "plain")["1.weight"])
    with pytest.raises(KeyboardInterrupt):
        train(options, task=task, out=tmp_path / "stopped", observer=stop_after(1))
    assert_same(RunFolder(resume(tmp_path / "stopped", task=task)).read_model(), whole, 0)
    if augmentation is noisy:
        assert_same(trained(replace(options, cluster="processes"), task, tmp_path / "real"), whole, 1e-6)


def test_the_fingerprint_has_the_code_and_the_settings():
    def fingerprint(augmentation):
        return json.dumps(Fingerprint(prepare(specify(), task_of(augmentation=augmentation))).source)

    def scaled(factor):
        return lambda images: factor * images

    different = [None, noisy, scaled(2), scaled(3), nn.Dropout(0.1), nn.Dropout(0.2)]
    assert len(set(map(fingerprint, different))) == len(different)
    assert fingerprint(scaled(2)) == fingerprint(different[2])


def test_a_transform_of_torchvision_draws_for_each_image():
    members = {"__module__": "torchvision.transforms", "__call__": lambda self, image: image + random.random()}
    inputs = first_inputs(task_of(torch.zeros(64, 3, 8, 8), augmentation=type("Shift", (), members)()))
    assert len(inputs.unique()) == len(inputs)


@pytest.mark.parametrize(
    ("augmentation", "advice"),
    [
        (True, r"Specification\(augment=True\)"),
        (nn.Dropout, r"write Dropout\(\)"),
        (nn.Conv2d(3, 3, 1), "trainable parameters"),
        (lambda images: images[..., :4], "must keep the shape"),
        (lambda images: None, "returns a NoneType"),
        (lambda images: images.rotate(3), "does not take a tensor of float32"),
        (lambda images, targets: (images, targets), "without the targets"),
        ([noisy], "Compose or Sequential"),
        (lambda images: (255 * images).byte(), "test data keep their scale"),
        (lambda images: images / 255, "test data keep their scale"),
        (lambda images, generator: images + torch.randn(images.shape), "test data keep their scale"),
        (type("Compose", (nn.Identity,), {"transforms": [type("Normalize", (), {})()]})(), "mean= and std="),
    ],
)
def test_a_wrong_augmentation_is_refused_before_the_run(augmentation, advice):
    with pytest.raises(UserError, match=advice):
        prepare(specify(), task_of(augmentation=augmentation))


def test_augment_crops_and_flips_the_images_of_any_task():
    expected = first_inputs(task_of(augmentation=Augmentation(padding=1)))
    assert first_inputs(task_of(), augment=True).equal(expected)
    assert first_inputs(task_of(IMAGES.movedim(1, 3)), augment=True).equal(expected.movedim(1, 3))
    with_step = task_of(step=lambda model, batch: F.cross_entropy(model(batch[0] / 255), batch[1]))
    assert (first_inputs(with_step, augment=True) / 255).equal(expected)
    digits = prepare(specify(augment=True), load_task("mnist-mini/mlp")).task
    assert digits.augmentation == load_task("mnist-mini/mlp", augment=True).augmentation


def test_crops_and_flips_find_the_channels_unless_they_are_stated():
    expected, last = first_inputs(task_of(augmentation=Augmentation(2))).movedim(1, 3), IMAGES.movedim(1, 3)
    assert first_inputs(task_of(last, augmentation=Augmentation(2))).equal(expected)
    assert not first_inputs(task_of(last, augmentation=Augmentation(2, channels_last=False))).equal(expected)


def test_a_step_is_told_that_an_augmentation_scales_its_bytes():
    task = task_of(augmentation=noisy, step=lambda model, batch: F.cross_entropy(model(batch[0] / 255), batch[1]))
    assert "scale_inputs=False" in str(prepare(specify(), task).task.notes)
    assert "scale_inputs" not in str(prepare(specify(), replace(task, scale_inputs=True)).task.notes)


def test_augment_is_refused_without_images_unless_it_is_a_default():
    rows = Task(model=mlp, **DATA)
    with pytest.raises(UserError, match="--augment needs images"):
        prepare(specify(augment=True), rows)
    assert prepare(specify(task="cifar10/quicknet"), rows).task.augmentation is None


def test_a_study_cannot_switch_off_the_augmentation_of_a_task(tmp_path):
    with pytest.raises(UserError, match="differ in --augment"):
        compare([specify(augment=False), specify(augment=True)], task=task_of(augmentation=noisy), out=tmp_path)


@pytest.mark.parametrize("command", ["train", "compare"])
def test_no_augment_is_refused_if_the_task_has_its_own(command, tmp_path, capsys):
    (file := tmp_path / "flipped.py").write_text(
        "import torch, manyhands\n"
        "data = torch.ones(64, 2), torch.arange(64) % 2\n"
        "task = manyhands.Task(model=torch.nn.Linear(2, 2), train=data, test=data, augmentation=torch.fliplr)\n"
    )
    assert (
        main([command, "--task", f"{file}:task", "--no-augment", "--epochs", "1", "--out", str(tmp_path / "run")]) == 2
    )
    assert "--no-augment cannot switch off" in capsys.readouterr().err


def test_a_stored_run_that_has_ignored_augment_goes_on_without_it(tmp_path):
    task = Task(model=mlp, **DATA)
    with pytest.raises(KeyboardInterrupt):
        train(specify(), task=task, out=tmp_path / "old", observer=stop_after(1))
    as_of_release(tmp_path / "old", "0.5.0", lambda record: record["specification"].update(augment=True))
    run = RunView.read(lab.resume(tmp_path / "old", task=task))
    assert run.history == train(specify(), task=task, out=tmp_path / "new").history
