"""Models of Keras 3, compared with Keras' own ``fit`` and ``evaluate``."""

import importlib
from dataclasses import replace
from functools import partial
from itertools import product

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR, StepLR
from torch.utils.data import ConcatDataset

from both_sides import far
from earlier import as_of_release
from manyhands import Processes, RunView, StartingPoint, Task, UserError, load_model, resume, train
from manyhands.clusters.payload import Payload
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.report.findings.speed import speed_table
from manyhands.report.results.series import collect_series
from manyhands.runs.folder import RunFolder
from manyhands.tasks.samples.batches import map_leaves
from manyhands.tasks.task import Augmentation
from manyhands.trainer.preparation import prepare
from manyhands.trainer.recognition.fingerprint import Fingerprint
from manyhands.utils import seeds
from own_loop import assert_same, specify, stop_after, trained

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings(r"ignore:`build\(\)` was called")]

MODELS = [
    "residual",
    "sentiment",
    "tagger",
    "regression",
    "autoencoder",
    "two_heads",
    "transfer",
    "recommender",
]
TRAIN, TEST = np.arange(28), np.arange(28, 40)


@pytest.fixture
def cases(keras):
    return importlib.import_module("keras_cases")


def rows_of(data, rows):
    return map_leaves(lambda array: array[rows], data)


def task_of(cases, model, data="perceptron", **fields):
    return Task(model=model, train=rows_of(cases.DATA[data], TRAIN), test=rows_of(cases.DATA[data], TEST), **fields)


def built(make):
    with seeds.seeded(0):
        return make()


def fit_like(specification, keras, model, data):
    """Call ``fit`` with the batches and the dropout of a run with one worker."""
    rows = TRAIN[:, None].astype("float32"), 0 * TRAIN
    point = StartingPoint(specification, Task(model=partial(nn.Linear, 1, 1), train=rows, test=rows))
    steps = specification.total * specification.steps_per_epoch(len(TRAIN))
    batches = (rows_of(data, point.batch(0)[0][:, 0].long().numpy()) for _ in range(steps))

    def seed(step, logs):
        torch.manual_seed(seeds.entropy(specification.seed, 0, "dropout", step) % 2**63)

    seeding = keras.callbacks.LambdaCallback(on_train_batch_begin=seed)
    model.fit(batches, steps_per_epoch=steps, shuffle=False, verbose=0, callbacks=[seeding])


def assert_same_weights(model, expected):
    torch.testing.assert_close(model.get_weights(), expected.get_weights(), atol=1e-5, rtol=0)


@pytest.mark.parametrize("name", [*MODELS, far("convnet")])
def test_one_worker_gives_the_weights_of_fit_and_the_scores_of_evaluate(name, keras, cases, tmp_path):
    """A model that has weights is sent as to another process, where it must keep all its settings."""
    model, data = built(getattr(cases, name)), cases.DATA[name]
    task = task_of(cases, model, name)
    run = train(specify(), task=Payload.of(task).open() if model.built else task, out=tmp_path)
    saved = keras.saving.load_model(run / "model.keras", custom_objects=cases.CUSTOM)
    fit_like(specify(), keras, model, data)
    assert_same_weights(saved, model)
    assert "Keras loss" not in str(RunView.read(run).warnings)

    scores = saved.evaluate(*rows_of(data, TEST), return_dict=True, verbose=0)
    expected = [score for key, score in scores.items() if not key.endswith("_loss")]
    reported = [score for key, score in run.history[-1].items() if key.startswith("test_") and score is not None]
    assert sorted(reported) == pytest.approx(sorted(expected), abs=1e-5)


@pytest.mark.parametrize("strategy", [far("parameter-server"), "fednova", "scaffold", "fedrep", "fedbn", "moon"])
def test_strategies_treat_the_model_like_its_twin_in_torch(strategy, keras, cases, tmp_path):
    hidden = keras.layers.Dense(8, activation="tanh"), keras.layers.LayerNormalization(epsilon=1e-5)
    model = cases.with_layers(*hidden, optimizer=keras.optimizers.SGD(0.05, momentum=0.5))
    twin = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.LayerNorm(8), nn.Linear(8, 3))
    for parameter, values in zip(twin.parameters(), model.get_weights(), strict=True):
        parameter.data = torch.tensor(values.T.copy())
    optimizer = torch.optim.SGD(twin.parameters(), lr=0.05, momentum=0.5)
    expected = train(specify(strategy), task=task_of(cases, twin, optimizer=optimizer), out=tmp_path / "torch")
    run = train(specify(strategy), task=task_of(cases, model), out=tmp_path / "keras")
    for key in ("train_loss", "test_loss", "test_accuracy"):
        assert run.history[-1][key] == pytest.approx(expected.history[-1][key], abs=1e-5)


@pytest.mark.parametrize(
    ("masks", "ignored", "form"),
    [(True, None, "object"), (True, 1, "object"), (False, 0, "list"), (False, 0, "dict")],
)
def test_a_masked_loss_weighs_each_batch_by_its_real_positions(masks, ignored, form, keras, cases, tmp_path):
    def tagger():
        words = keras.Input((None,), dtype="int32")
        vectors = keras.layers.Embedding(20, 4, mask_zero=masks)(words)
        model = keras.Model(words, keras.layers.Dense(3, name="tags")(vectors))
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True, ignore_class=ignored)
        model.compile(keras.optimizers.SGD(0.5), {"object": loss, "list": [loss], "dict": {"tags": loss}}[form])
        return model

    model = built(tagger)
    in_parts = specify(batch_size=4, accumulate=2)
    run = train(in_parts, task=task_of(cases, model, "tagger"), out=tmp_path)
    fit_like(specify(), keras, model, cases.DATA["tagger"])  # so the run must have left the model unchanged
    assert_same_weights(keras.saving.load_model(run / "model.keras"), model)
    assert "Keras loss" not in str(RunView.read(run).warnings)


@pytest.mark.parametrize(
    ("heads", "masks", "ignored", "is_warned"),
    [(1, False, 0, True), (1, True, None, False), (2, True, None, True), (2, False, 0, True), (2, False, None, False)],
)
def test_a_mask_that_is_not_counted_gets_a_warning(heads, masks, ignored, is_warned, keras):
    def loss(targets, outputs):
        return keras.losses.sparse_categorical_crossentropy(targets, outputs, from_logits=True, ignore_class=ignored)

    def tagger():
        words = keras.Input((None,), dtype="int32")
        vectors = keras.layers.Embedding(20, 4, mask_zero=masks)(words)
        model = keras.Model(words, [keras.layers.Dense(3)(vectors) for _ in range(heads)])
        model.compile("sgd", [loss] * heads)
        return model

    words = torch.arange(96).view(16, 6) % 20
    data = [(row, row % 3 if heads == 1 else [row % 3, row % 2]) for row in words]
    task = prepare(specify(batch_size=4, accumulate=2), Task(model=tagger, train=data, test=data)).task
    assert ("neither a mean nor a sum" in str(task.notes)) == is_warned


def batch_losses(keras):
    ops, losses = keras.ops, keras.losses
    each = partial(losses.sparse_categorical_crossentropy, from_logits=True)
    ignoring = losses.SparseCategoricalCrossentropy(from_logits=True, ignore_class=0)
    return {
        "mean": lambda y, z: ops.mean(each(y, z)),
        "sum": lambda y, z: ops.sum(each(y, z)) / 100,
        "per position": lambda y, z: each(y, z),
        "masked mean": lambda y, z: ops.sum(each(y, z) * (y != 0)) / ops.sum(y != 0),
        "loss object": lambda y, z: ignoring(y, z),
        "dice": lambda y, z: losses.dice(ops.one_hot(y, 3)[..., 1:], ops.softmax(z)[..., 1:]),
        "torch": lambda y, z: nn.functional.cross_entropy(z.mT, y.long(), ignore_index=0),
    }


@pytest.mark.parametrize(
    ("loss", "masks"),
    [
        *product(["mean", "masked mean"], [False, True]),
        ("sum", True),
        ("per position", True),
        ("loss object", False),
        ("dice", False),
        ("torch", False),
    ],
)
def test_a_loss_gets_a_warning_just_if_divided_batches_differ_from_fit(loss, masks, keras, tmp_path):
    def tagger():
        words = keras.Input((None,), dtype="int32")
        vectors = keras.layers.Embedding(20, 4, mask_zero=masks)(words)
        model = keras.Model(words, keras.layers.Dense(3)(vectors))
        model.compile(keras.optimizers.SGD(0.5), batch_losses(keras)[loss])
        return model

    is_word = torch.arange(6) <= torch.arange(len(TRAIN))[:, None] % 6
    words = (torch.arange(is_word.numel()).view_as(is_word) % 19 + 1) * is_word
    data, model = (words.numpy(), ((words % 2 + 1) * is_word).numpy()), built(tagger)
    in_parts = specify(batch_size=4, accumulate=2, epochs=1)
    run = train(in_parts, task=Task(model=model, train=data, test=data), out=tmp_path)
    saved = tagger()
    saved.load_weights(run / "model.weights.h5")
    fit_like(specify(epochs=1), keras, model, data)
    distance = max(abs(a - b).max() for a, b in zip(saved.get_weights(), model.get_weights(), strict=True))
    assert ("neither a mean nor a sum" in str(RunView.read(run).warnings)) == (distance > 1e-5)


def test_a_regulariser_does_not_hide_that_a_loss_is_a_sum(keras, cases):
    model = cases.with_layers(keras.layers.Dense(4, kernel_regularizer=keras.regularizers.L2(1.0)))
    model.compile("sgd", batch_losses(keras)["sum"])
    assert prepare(specify("single"), task_of(cases, model)).task.traits.sums
    with pytest.raises(UserError, match="adds a sum over the samples to a term"):
        prepare(specify("all-reduce"), task_of(cases, model))


def test_noise_in_a_loss_is_not_taken_for_coupled_samples(keras, cases):
    model, each = cases.with_layers(), batch_losses(keras)["per position"]
    model.compile("sgd", lambda y, z: each(y, z + torch.randn_like(z)))
    assert "Keras loss" not in str(prepare(specify(), task_of(cases, model)).task.notes)


def test_a_mask_is_found_if_only_some_outputs_have_a_loss_and_only_the_last_samples_have_padding(keras):
    words = keras.Input((None,), dtype="int32")
    tags = keras.layers.Embedding(20, 3, mask_zero=True)(words)
    model = keras.Model(words, {"tags": tags, "intent": keras.layers.GlobalAveragePooling1D()(tags)})
    model.compile("sgd", {"tags": keras.losses.SparseCategoricalCrossentropy(from_logits=True)})
    rows = torch.tensor([[1, 2, 2]] * 30 + [[1, 0, 0]] * 30)
    data = rows, {"tags": rows}
    assert "neither a mean nor a sum" in str(prepare(specify(), Task(model=model, train=data, test=data)).task.notes)


def test_only_a_strategy_that_combines_weights_is_said_to_endanger_constraints(keras, cases, tmp_path):
    task = task_of(cases, built(partial(cases.with_layers, keras.layers.Dense(4, kernel_constraint="non_neg"))))
    for strategy, is_warned in {"fedopt": True, "all-reduce": False}.items():
        run = train(specify(strategy), task=task, out=tmp_path / strategy)
        assert any("constraints" in warning for warning in RunView.read(run).warnings) == is_warned


def test_a_recurrent_layer_with_dropout_is_not_called_random_and_its_optimizer_has_a_name(keras, cases, tmp_path):
    def tagger():
        layers = [keras.layers.Embedding(20, 4), keras.layers.GRU(3, dropout=0.5, return_sequences=True)]
        return cases.compiled(keras.Sequential([*layers, keras.layers.Softmax()]), "adam", cases.SPARSE)

    run = train(specify(epochs=1), task=task_of(cases, tagger, "tagger"), out=tmp_path)
    assert not any("random numbers" in warning for warning in RunView.read(run).warnings)
    assert "Adam" in speed_table(collect_series([RunView.read(run)])).rows[0]


def test_processes_give_the_weights_of_the_simulation(keras, cases, tmp_path):
    """For a model, and for its function. Both runs have the same processes, because these take long to import Keras."""
    with ProcessPool(3, Processes()) as pool:
        for strategy, model in {"all-reduce": built(cases.convnet), "fedavg": cases.convnet}.items():
            task, folder = task_of(cases, model, "convnet"), tmp_path / strategy
            simulated = train(specify(strategy), task=task, out=folder / "simulated")
            real = train(specify(strategy, cluster="processes"), task=task, out=folder / "real", pool=pool)
            assert_same_weights(*(keras.saving.load_model(run / "model.keras") for run in (real, simulated)))
            assert real.history[-1]["test_f1_score"] == pytest.approx(simulated.history[-1]["test_f1_score"])


def test_a_run_with_seeded_noise_resumes_exactly_and_loads(keras, cases, tmp_path):
    def model():
        return cases.with_layers(keras.layers.Dropout(0.5, seed=1), keras.layers.GaussianNoise(1.0), optimizer="adam")

    task, options = task_of(cases, model), specify("all-reduce")
    expected = trained(options, task, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        train(options, task=task, out=tmp_path / "stopped", observer=stop_after(1))
    run = resume(tmp_path / "stopped", task=task)
    assert_same(RunFolder(run).read_model(), expected, tolerance=0)
    module, inputs = load_model(run, task=task).module, torch.ones(4, 6)
    torch.testing.assert_close(module(inputs), keras.saving.load_model(run / "model.keras")(inputs))
    assert not module(inputs, training=True).equal(module(inputs, training=True))


def test_an_error_in_a_layer_shows_its_reason(cases):
    with pytest.raises(UserError, match=r"expected.*6"):
        prepare(specify(), task_of(cases, cases.perceptron, "sentiment"))


def test_a_function_of_another_library_in_a_layer_or_a_loss_gets_advice(keras, cases):
    """TensorFlow converts a tensor as NumPy does."""
    layer = keras.layers.Lambda(np.tanh, output_shape=(4,))
    for model in (cases.with_layers(keras.layers.Dense(4), layer), cases.with_layers(loss=lambda y, z: np.exp(z))):
        with pytest.raises(UserError, match=r"TensorFlow and NumPy .* replace them with keras\.ops"):
            prepare(specify(), task_of(cases, model))


def test_one_hot_targets_are_classes_for_a_partition(cases):
    experiment = prepare(specify("fedavg", partition="dirichlet:1"), task_of(cases, cases.convnet, "convnet"))
    assert experiment.task.labels(experiment.task.train).tolist() == cases.CLASSES[TRAIN].tolist()


@pytest.mark.parametrize("form", ["one-hot in a dict", "column", "floats"])
def test_a_dataset_has_the_classes_and_the_results_of_its_arrays(form, keras, cases, tmp_path):
    one_hot = np.eye(3)[cases.CLASSES]
    targets = {"column": cases.CLASSES[:, None], "floats": cases.CLASSES.astype(float)}.get(form, one_hot)
    model = built(partial(cases.with_layers, loss="categorical_crossentropy" if targets is one_hot else cases.SPARSE))
    items = [{"x": x, "y": y} if "dict" in form else (x, y) for x, y in zip(cases.ROWS, targets, strict=True)]
    lazy = ConcatDataset([items])
    options = specify("fedavg", partition="dirichlet:1", validation=0.25, epochs=1)
    runs = [
        RunView.read(train(options, task=Task(model=model, train=data, test=data), out=tmp_path / name))
        for name, data in {"arrays": (cases.ROWS, targets), "dataset": lazy}.items()
    ]
    assert runs[1].evaluation["confusion"] == runs[0].evaluation["confusion"]
    assert runs[1].history[-1]["test_loss"] == pytest.approx(runs[0].history[-1]["test_loss"])


def test_a_soft_target_among_one_hot_ones_is_trained_as_it_is(keras, cases, tmp_path):
    targets = np.eye(3)[cases.CLASSES]
    targets[6] = 0.2, 0.3, 0.5  # the run does not try this item
    model, data = built(partial(cases.with_layers, loss="categorical_crossentropy")), (cases.ROWS, targets)
    items = ConcatDataset([list(zip(*rows_of(data, TRAIN), strict=True))])
    run = train(specify(), task=Task(model=model, train=items, test=rows_of(data, TEST)), out=tmp_path)
    fit_like(specify(), keras, model, data)
    assert_same_weights(keras.saving.load_model(run / "model.keras"), model)
    assert RunView.read(run).evaluation["confusion"]


def test_lists_of_equal_shapes_are_inputs_and_targets_if_the_model_takes_them(keras, cases):
    inputs = [keras.Input((6,)), keras.Input((6,))]
    towers = cases.compiled(keras.Model(inputs, list(map(keras.layers.Dense(1), inputs))), "sgd", ["mse", "mse"])
    data = [cases.ROWS, -cases.ROWS], [cases.ROWS[:, :1], cases.ROWS[:, 1:2]]
    for model, samples in ((towers, 40), (keras.Sequential([keras.Input((40, 6)), keras.layers.Dense(1)]), 2)):
        assert len(Task(model=model, train=data, test=data).train) == samples


def test_a_scheduler_of_torch_changes_the_rate_of_the_compiled_optimizer(keras, cases, tmp_path):
    halving = partial(StepLR, step_size=2, gamma=0.5)
    model = built(partial(cases.with_layers, optimizer=keras.optimizers.Adam(0.1)))
    run = train(specify(), task=task_of(cases, model, scheduler=halving), out=tmp_path / "run")
    schedule = keras.optimizers.schedules.ExponentialDecay(0.1, 2, 0.5, staircase=True)
    fit_like(
        specify(), keras, cases.compiled(model, keras.optimizers.Adam(schedule), cases.SPARSE), cases.DATA["perceptron"]
    )
    assert_same_weights(keras.saving.load_model(run / "model.keras"), model)

    refused = {
        "LearningRateSchedule already": (model, halving),
        "optimizer in model.compile": (cases.perceptron, schedule),
        "cycle_momentum=False": (cases.perceptron, lambda optimizer, steps: OneCycleLR(optimizer, 0.1, steps)),
    }
    for advice, (model, scheduler) in refused.items():
        with pytest.raises(UserError, match=advice):
            train(specify(), task=task_of(cases, model, scheduler=scheduler), out=tmp_path / "refused")


def test_a_step_weighs_samples_as_fit_does(keras, cases, tmp_path):
    def step(model, batch):
        x, weights, y = batch
        outputs = model(x)
        losses = keras.losses.sparse_categorical_crossentropy(y, outputs)
        return {"loss": (weights * losses).mean(), "outputs": outputs, "targets": y}

    model, weights = built(cases.with_layers), np.linspace(0, 2, 40)
    data = cases.ROWS, weights, cases.CLASSES
    run = train(specify(), task=Task(model=model, train=rows_of(data, TRAIN), test=data, step=step), out=tmp_path)
    fit_like(specify(), keras, model, (cases.ROWS, cases.CLASSES, weights))
    assert_same_weights(keras.saving.load_model(run / "model.keras"), model)
    assert run.history[-1]["test_accuracy"] == pytest.approx(model.evaluate(cases.ROWS, cases.CLASSES, verbose=0)[1])


@pytest.mark.parametrize("way", ["option", "object", "layers", "function"])
def test_an_augmentation_neither_scales_bytes_nor_mixes_channels(way, keras, cases, tmp_path):
    layers = keras.Sequential([keras.layers.RandomFlip(seed=1), keras.layers.RandomTranslation(0.2, 0.2)])
    augmentation = {
        "option": None,
        "object": Augmentation(1),
        "layers": layers,
        "function": lambda x: layers(x, training=True),
    }[way]
    task = task_of(cases, built(cases.convnet), "convnet", augmentation=augmentation)
    options = specify("all-reduce", augment=way == "option")
    images = StartingPoint(options, task).batch(0)[0].float()
    assert images.flatten(1).mean(1).min() > 60  # a shift along the one channel would leave only zeros
    assert not images.equal(StartingPoint(specify("all-reduce"), replace(task, augmentation=None)).batch(0)[0].float())

    run = train(options, task=Payload.of(task).open(), out=tmp_path / "sent")
    if way in ("layers", "function"):  # they have their own generators
        with pytest.raises(KeyboardInterrupt):
            train(options, task=task, out=tmp_path / "stopped", observer=stop_after(1))
        assert_same(trained(options, task, tmp_path / "stopped"), RunFolder(run).read_model(), tolerance=0)
    scores = keras.saving.load_model(run / "model.keras").evaluate(*rows_of(cases.DATA["convnet"], TEST), verbose=0)
    assert run.history[-1]["test_loss"] == pytest.approx(scores[0], abs=1e-5)


def small_images(keras, shape, **fields):
    images = torch.randint(1, 256, (16, *shape), generator=torch.Generator().manual_seed(0), dtype=torch.uint8)
    layers = keras.layers.Rescaling(1 / 255), keras.layers.Flatten(), keras.layers.Dense(1)
    model = built(lambda: keras.Sequential([keras.Input(shape), *layers]))
    model.compile("sgd", "mse")
    return Task(model=model, train=(images, torch.ones(16, 1)), test=(images, torch.ones(16, 1)), **fields)


@pytest.mark.parametrize(("shape", "pixels"), [((3, 8, 8), (2, 3)), ((8, 8, 5), (1, 2))])
def test_crops_leave_the_channels_and_bytes_of_an_own_step_alone(shape, pixels, keras):
    task = small_images(keras, shape, augmentation=Augmentation(2), step=lambda model, batch: model(batch[0]).mean())
    assert StartingPoint(specify(), task).batch(0)[0].amax(pixels).min() > 1


def test_an_augmentation_that_would_scale_only_the_training_data_is_refused(keras):
    layers = keras.Sequential([keras.layers.Rescaling(1 / 255), keras.layers.RandomFlip()])
    with pytest.raises(UserError, match=r"Rescaling.*begin the model with it"):
        small_images(keras, (8, 8, 3), augmentation=layers)


def test_a_stored_run_that_has_divided_its_augmented_bytes_goes_on_like_that(keras, tmp_path):
    task = small_images(keras, (3, 8, 8), augmentation=Augmentation(1))
    dividing = replace(task, scale_inputs=True)
    with pytest.raises(KeyboardInterrupt):
        train(specify(), task=dividing, out=tmp_path / "old", observer=stop_after(1))
    folder = RunFolder(tmp_path / "old")
    as_of_release(folder.path, "0.5.0", lambda record: record["source"]["files"].pop("scale_inputs"))
    assert_same(trained(specify(), task, folder.path), trained(specify(), dividing, tmp_path / "whole"), tolerance=0)


def test_the_fingerprint_has_the_settings_and_not_the_numbered_names(keras, cases):
    def fingerprint(activation="relu", rate=0.1, optimizer="sgd"):
        with seeds.seeded(0):
            model = cases.with_layers(
                keras.layers.Dense(4, activation), keras.layers.Dropout(rate), optimizer=optimizer
            )
        return Fingerprint(prepare(specify(), task_of(cases, model))).source

    usual = fingerprint()
    assert fingerprint() == usual
    assert usual not in (fingerprint("tanh"), fingerprint(rate=0.2), fingerprint(optimizer="adam"))


def test_a_loss_of_keras_gets_its_targets_first(keras, cases, tmp_path):
    model, loss = keras.Sequential([keras.layers.Dense(3, "softmax")]), keras.losses.CategoricalCrossentropy()
    data = cases.ROWS, np.eye(3)[cases.CLASSES]
    run = train(specify(lr=0.1), task=Task(model=model, train=rows_of(data, TRAIN), test=data, loss=loss), out=tmp_path)
    fit_like(specify(), keras, cases.compiled(model, keras.optimizers.SGD(0.1), loss), data)
    assert_same_weights(keras.saving.load_model(run / "model.keras"), model)


def test_a_model_that_keras_would_load_wrongly_is_neither_saved_nor_sent(cases, tmp_path, capsys):
    task = task_of(cases, model := cases.with_layers(cases.Forgetful(3.0)))
    run = train(specify(), task=task, out=tmp_path)
    assert "config of Forgetful" in capsys.readouterr().err
    assert not (run / "model.keras").exists()
    with pytest.raises(UserError, match=r"config of Forgetful.*give the task a function"):
        Payload.of(task)
    model.optimizer.build(model.trainable_weights)
    model.load_weights(run / "model.weights.h5")
    loss, _ = model.evaluate(cases.ROWS[TEST], cases.CLASSES[TEST], verbose=0)
    assert run.history[-1]["test_loss"] == pytest.approx(loss)


def test_what_a_run_cannot_follow_is_refused_by_name(keras, cases):
    for word, make in cases.REFUSED.items():
        with pytest.raises(UserError, match=word):
            prepare(specify(), task_of(cases, make))
    options = {
        "divide a Keras": specify("zero"),
        "constraints": specify(optimizer="sgd"),
        "--lora": specify(lora="rank=2"),
    }
    for word, specification in options.items():
        with pytest.raises(UserError, match=word):
            prepare(specification, task_of(cases, cases.regression, "regression"))
    for fields in ({"optimizer": keras.optimizers.SGD()}, {"metrics": [keras.metrics.AUC()]}, {"loss": cases.pinball}):
        with pytest.raises(UserError, match=r"to model\.compile"):
            prepare(specify(), task_of(cases, cases.perceptron, **fields))
    for word, data in {
        "sample_weight": (cases.ROWS, cases.CLASSES, np.ones(40)),
        "PyDataset": keras.utils.PyDataset(),
    }.items():
        with pytest.raises(UserError, match=word):
            prepare(specify(), Task(model=cases.perceptron, train=data, test=data))


@pytest.mark.parametrize(("members", "words"), [({"stateless_call": None}, "torch backend"), ({}, "Keras 2")])
def test_another_keras_gets_one_line(members, words):
    kind = type("Model", (), {"__module__": "keras.src.models", "trainable_weights": [], **members})
    data = torch.zeros(8, 2), torch.zeros(8)
    for model in (kind(), kind):
        with pytest.raises(UserError, match=f"{words}.*KERAS_BACKEND"):
            prepare(specify(), Task(model=model, train=data, test=data))
