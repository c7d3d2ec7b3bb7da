"""Unusual folders, lengths and targets, near the checks of runs that grow, go on or start from others."""

from functools import partial

import pytest
import torch
from torch import nn
from unusual_programs import X, Y, assert_same_weights, network, specify, task, weights_of

import manyhands as mh
from manyhands.strategies import FedAvg, Gossip
from manyhands.utils.measures import LOSS

pytestmark = pytest.mark.slow


def test_a_run_can_start_from_a_folder_whose_name_has_a_dot(train, tmp_path):
    first = mh.RunView.read(mh.train(specify(), task=task(), out=tmp_path / "lr0.05", quiet=True))
    second = train(pretrained=first.folder, lr=1e-20)
    assert_same_weights(first, second)


def test_a_finished_run_opens_without_the_file_that_it_began_with(train, tmp_path):
    torch.save(network().state_dict(), file := tmp_path / "weights.pth")
    run = train(pretrained=file)
    file.unlink()
    loaded = mh.load_model(run.folder, task=task()).module
    torch.testing.assert_close(dict(loaded.state_dict()), weights_of(run))


def test_a_study_whose_runs_cannot_grow_trains_the_longer_ones(train, tmp_path):
    compare = partial(mh.compare, task=task(), out=tmp_path / "study", jobs=1, quiet=True)
    (shorter,) = compare([specify(schedule="cosine", epochs=1)]).runs
    (longer,) = compare([specify(schedule="cosine")]).runs
    assert_same_weights(longer, train(schedule="cosine"))
    assert mh.RunView.read(shorter.folder).history == shorter.history


def test_a_target_that_the_untrained_model_meets_only_warns(train):
    run = train(task(metrics=LOSS), until=50)
    assert run.finished
    assert "untrained model already meets" in str(run.warnings)


def test_a_small_step_is_not_taken_for_none(train):
    assert "never changed" not in str(train(strategy=type("Mine", (FedAvg,), {})(), lr=1e-4).warnings)


def test_a_method_that_changes_no_parameter_still_finishes(train):
    class Calibrating(mh.Strategy):
        async def worker(self, node):
            async for batch in node.batches():
                await node.gradient(batch)

    run = train(task(lambda: nn.Sequential(nn.BatchNorm1d(6), network())), strategy=Calibrating(), optimizer="adamw")
    assert run.finished
    assert weights_of(run)["0.running_mean"].any()


@pytest.mark.parametrize("targets", [Y[:, None], Y.int(), Y.to(torch.uint8)], ids=["column", "int32", "uint8"])
def test_class_numbers_in_other_forms_give_the_same_run(targets, train):
    run, expected = train(task(targets=targets), partition="dirichlet:1"), train(partition="dirichlet:1")
    assert_same_weights(run, expected)
    assert run.history[-1]["test_accuracy"] == expected.history[-1]["test_accuracy"]


def test_a_regression_on_whole_numbers_has_no_classes(train):
    run = train(task(partial(network, 1), Y.float()[:, None], loss=nn.MSELoss()))
    assert run.headline == LOSS
    assert not run.record["understood"]["classes"]


def test_a_step_that_needs_whole_batches_is_timed_and_trained(train):
    def step(model, batch):
        inputs, targets = batch
        return nn.functional.cross_entropy(model(inputs.view(-1, 2, 6).flatten(0, 1)), targets)

    assert_same_weights(train(task(step=step), strategy=type("Mine", (Gossip,), {})()), train(strategy="gossip"))


def test_a_report_takes_a_study_with_a_diverged_run(tmp_path):
    own = task(partial(network, 1), 1e3 * X[:, :1], loss=nn.MSELoss())
    study = mh.compare([specify(lr=1e-6), specify(lr=1e6)], task=own, out=tmp_path, jobs=1, quiet=True)
    frame = study.table().to_frame()
    assert list(frame["status"]).count("finished") == 1
    assert frame["loss"].notna().any()


def test_only_validation_rows_that_are_trained_on_get_a_warning():
    import pandas

    table = pandas.DataFrame(X.numpy(), columns=list("abcdef")).assign(label=Y.numpy())
    own = partial(mh.Task, model=network, train=table[:100], test=table[130:])
    assert not own(validation=table[100:130]).notes
    (warning,) = own(validation=table[:30]).notes
    assert "30 of 30 validation rows are also in the training data" in warning
