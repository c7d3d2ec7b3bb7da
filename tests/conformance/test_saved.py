"""What a run has saved, loaded into a plain module, scores what the run has reported."""

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from sklearn.metrics import roc_auc_score
from table import ON_DATA, specify, train
from unequal import CLASS_WEIGHTS, TEST, UNEQUAL, VALIDATION, tagger

from manyhands import lab
from manyhands.optim.optimizers import SGD
from manyhands.runs.folder import RunFolder

pytestmark = pytest.mark.slow

WITHOUT_OWN_SCHEDULER = ("fednova", "pipeline", "slow-momentum", "tensor-parallel", "zero")
SAVED_ALIKE = (
    *("feddyn", "fednova", "fedopt", "fedprox", "fedsgd", "moon", "scaffold", "fedrep", "fedasync"),
    *("single", "peer-gradients", "demo", "local-sgd", "post-local-sgd", "slow-momentum", "sparse-loco"),
)
"""they hold their model as fedavg, fedper, fedbuff, all-reduce or diloco do"""


def specified(name, **options):
    optimizer = SGD() if name in WITHOUT_OWN_SCHEDULER else None
    variant = "elastic-averaging:period=2" if name == "elastic-averaging" else name  # or its server never moves
    return specify(variant, 3, lr=0.05, batch_size=6, optimizer=optimizer, **options)


@torch.no_grad()
def predictions(run, clients):
    """The logits and tags of each client, one sentence at a time."""
    for rank, items in enumerate(clients.values()):
        own, model = run.folder / "clients" / f"{rank}.safetensors", tagger().eval()
        model.load_state_dict(run.tensors | (load_file(own) if own.parent.exists() else {}))
        yield torch.cat([model(words[None])[0].T for words, _ in items]), torch.cat([tags for _, tags in items])


def scores(run, clients):
    logits, tags = map(torch.cat, zip(*predictions(run, clients), strict=True))
    auc = roc_auc_score(tags, logits.double().softmax(1).round(decimals=6), multi_class="ovr")
    return pytest.approx([F.cross_entropy(logits, tags, CLASS_WEIGHTS).item(), auc], rel=1e-5)


def assert_scores_as_reported(run):
    folder, again = RunFolder(run.folder), lab.evaluate(run.folder, task=UNEQUAL).to_json()
    kept = folder.read_run().get("kept", -1)
    row = run.history[kept]
    assert row["test_loss"] != run.history[0]["test_loss"]
    expected = scores(run, TEST)
    assert [row["test_loss"], row["test_auc"]] == expected
    assert [row["validation_loss"], row["validation_auc"]] == scores(run, VALIDATION)
    for result in (folder.read_json("evaluation.json"), again):
        assert [result["loss"], result["metrics"]["auc"]] == expected
    if run.clients:
        losses = [F.cross_entropy(*own, CLASS_WEIGHTS).item() for own in predictions(run, TEST)]
        assert run.clients[kept]["loss"] == pytest.approx(losses, abs=2e-5)


@pytest.mark.parametrize("name", [name for name in ON_DATA if name not in SAVED_ALIKE])
def test_with_clients_that_are_not_alike(name, tmp_path):
    assert_scores_as_reported(train(specified(name), UNEQUAL, tmp_path / "run"))


@pytest.mark.parametrize("name", ["fedper", "ditto"])
def test_the_best_weights_on_processes(name, pool, tmp_path):
    assert_scores_as_reported(pool(4).train(specified(name, epochs=3, keep="best"), UNEQUAL, tmp_path / "run"))
