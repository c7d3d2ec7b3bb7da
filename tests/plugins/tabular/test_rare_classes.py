"""Tables with a rare class, against scikit-learn."""

import numpy as np
import pytest
import torch

from manyhands import Specification, UserError, load_task, train
from manyhands.plugins.tabular.rare_classes import auc, balanced_accuracy
from manyhands.report.contents import Contents
from manyhands.runs.reading import RunView, has_learned_nothing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("judged")]


def patients(folder, slope=1.2):
    rng = np.random.default_rng(1)
    risk = rng.uniform(-2, 2, 4000)
    is_ill = rng.random(4000) < 1 / (1 + np.exp(3.3 - slope * risk))
    np.savetxt(folder / "rows.csv", np.c_[risk, is_ill], "%g", ",", header="risk,label", comments="")
    return f"{folder}/rows.csv/logistic"


def trained(task, folder):
    options = {"strategy": "single", "batch_size": 3600, "lr": 1.0, "epochs": 60, "evaluate_every": 60}
    return RunView.read(train(Specification(task=task, **options), out=folder / "run"))


@pytest.mark.parametrize("classes", [2, 4])
def test_the_metrics_are_those_of_scikit_learn(classes):
    from sklearn.metrics import balanced_accuracy_score, roc_auc_score

    rng = np.random.default_rng(0)
    logits = torch.from_numpy(rng.normal(size=(20, classes))).repeat(10, 1)  # with ties
    targets, scores = torch.from_numpy(rng.integers(classes, size=200)), logits.softmax(1)
    expected = roc_auc_score(targets, scores[:, 1] if classes == 2 else scores, multi_class="ovr")
    assert auc(logits, targets) == pytest.approx(expected)
    assert balanced_accuracy(logits, targets) == pytest.approx(balanced_accuracy_score(targets, logits.argmax(1)))
    assert np.isnan(auc(logits, 0 * targets))


@pytest.mark.parametrize(("slope", "has_learned"), [(1.2, True), (0, False)])
def test_a_model_that_never_predicts_the_rare_class_is_judged_by_its_risks(slope, has_learned, tmp_path):
    run = trained(patients(tmp_path, slope), tmp_path)
    assert run.history[-1]["test_balanced_accuracy"] == 0.5
    assert (run.history[-1]["test_AUC"] > 0.7) == has_learned
    assert ("has not helped" in " ".join(run.warnings)) == has_learned_nothing(run) == (not has_learned)
    (answers,) = Contents((run,), None, (), None).answers
    assert any("The best balanced accuracy is 50.00" in note for note in answers.notes)


@pytest.mark.parametrize("options", ["weights=balanced", "weights=balanced,classes=0+1"])
def test_balanced_weights_give_the_model_of_scikit_learn(options, tmp_path):
    from sklearn.linear_model import LogisticRegression

    task = load_task(name := f"{patients(tmp_path)}:{options}")
    model = LogisticRegression(class_weight="balanced", C=1e6).fit(task.train.inputs, task.train.targets)
    run = trained(name, tmp_path)
    predicted = sum(row[1] for row in run.evaluation["confusion"])
    assert predicted == pytest.approx(model.predict(task.test.inputs).sum(), abs=4)
    assert (run.headline.name, has_learned_nothing(run)) == ("balanced accuracy", False)


def test_the_options_need_classes(tmp_path):
    assert load_task(f"{patients(tmp_path)}:metric=auc").metrics[0].name == "AUC"
    with pytest.raises(UserError, match="'risk' is an amount, but weights= is for classes"):
        load_task(f"{patients(tmp_path)}:targets=risk,weights=balanced")
