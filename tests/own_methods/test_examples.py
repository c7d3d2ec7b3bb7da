"""The federated methods in ``examples/`` end with the weights and bytes of their algorithms in plain PyTorch."""

from copy import deepcopy
from dataclasses import replace
from math import log, sqrt
from pathlib import Path
from statistics import median_low

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from manyhands import RunView, Simulated, Specification, StartingPoint, check_strategy, load_model, load_task, train
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.utils import seeds
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow
EXAMPLES = Path(__file__).parents[2] / "examples"
ROUNDS, CLIENTS, MODEL_BYTES = 3, range(4), 4 * 199_210
PROFILE = DeviceProfile.load(Simulated().profile)


def vector(model):
    return parameters_to_vector(model.parameters()).detach()


def trained(model, batches, lr=0.1, loss=None):
    model = deepcopy(model)
    for inputs, targets in batches:
        value = loss(model, inputs, targets) if loss else F.cross_entropy(model(inputs), targets)
        gradient = parameters_to_vector(torch.autograd.grad(value, list(model.parameters())))
        vector_to_parameters(vector(model) - lr * gradient, model.parameters())
    return model


def set_to_mean(model, others, sizes):
    shares = torch.tensor(sizes) / sum(sizes)
    vector_to_parameters(shares @ torch.stack(list(map(vector, others))), model.parameters())


def power_of_choice(start):
    def loss_at(client):
        inputs, targets = start.all_samples(client)
        return F.cross_entropy(start.model(inputs), targets).item()

    for number in range(ROUNDS):
        asked = start.choose(3, "asked", number, shares=[size / 400 for size in start.samples])
        asked.remove(min(asked, key=loss_at))
        set_to_mean(start.model, [trained(start.model, start.one_pass(client)) for client in asked], [1, 1])
    return [start.model], 3 * (MODEL_BYTES + 4) + 4 * MODEL_BYTES


def feddf(start):
    model = start.model
    images = StartingPoint(Specification(task="mnist-mini/mlp", workers=1, batch_size=256)).batch(0)[0].flip(-1)
    for _ in range(ROUNDS):
        teachers = [trained(model, start.one_pass(client)) for client in CLIENTS]
        set_to_mean(model, teachers, start.samples)
        soft = sum(teacher(images) / 4 for teacher in teachers).softmax(1).detach()
        model = trained(model, [(images, soft)] * 5, lr=0.05)
    return [model], 8 * MODEL_BYTES


def fedproto(start):
    models, prototypes, seen = [start.model] * 4, {}, {}

    def loss(model, inputs, targets):
        features = model[:-1](inputs)
        pairs = list(zip(targets.tolist(), features.detach(), strict=True))
        for label, own in pairs:
            seen.setdefault(label, []).append(own)
        wanted = torch.stack([prototypes.get(label, own) for label, own in pairs])
        return F.cross_entropy(model[-1](features), targets) + F.mse_loss(features, wanted)

    for _ in range(ROUNDS):
        sums, weights = torch.zeros(10, 200), torch.zeros(10, 1)
        for client in CLIENTS:
            seen.clear()
            models[client] = trained(models[client], start.one_pass(client), loss=loss)
            for label, features in seen.items():
                sums[label] += start.samples[client] * sum(features) / len(features)
                weights[label] += start.samples[client]
        prototypes.update(enumerate(sums / weights))
    return models, 4 * 4 * (2000 + 2010)


def heterofl(start):
    model = start.model
    narrow = nn.Sequential(nn.Flatten(), nn.Linear(784, 25), nn.ReLU(), nn.Linear(25, 25), nn.ReLU(), nn.Linear(25, 10))
    corners = [tuple(map(slice, one.shape)) for one in narrow.parameters()]
    for _ in range(ROUNDS):
        for small, whole, corner in zip(narrow.parameters(), model.parameters(), corners, strict=True):
            small.data = whole.data[corner].clone()
        clients = [trained(narrow if client % 2 else model, start.one_pass(client)) for client in CLIENTS]
        set_to_mean(model, clients[0::2], [1, 1])
        set_to_mean(narrow, clients[1::2], [1, 1])
        for small, whole, corner in zip(narrow.parameters(), model.parameters(), corners, strict=True):
            whole.data[corner] = (whole.data[corner] + small.data) / 2
    return [model], 4 * (MODEL_BYTES + vector(narrow).nbytes)


def passes_seconds(sizes):
    """Forward and backward passes of batches through the perceptron, by the formula of the default profile."""
    return sum(PROFILE.overhead_seconds + 3 * 2 * 198_800 * size / PROFILE.flops_per_second for size in sizes)


def steps_seconds(batches):
    updates = len(batches) * 3 * MODEL_BYTES / PROFILE.memory_bytes_per_second
    return passes_seconds(len(targets) for _, targets in batches) + updates


def oort(start, busy=None):
    reports, losses = {}, []

    def loss(model, inputs, targets):
        losses.append(F.cross_entropy(model(inputs), targets, reduction="none"))
        return losses[-1].mean()

    def score(client):
        utility, seconds, last = reports[client]
        preferred = median_low(seconds for _, seconds, _ in reports.values())
        return (utility + sqrt(0.1 * log(number + 1) / last)) * min(1, preferred / seconds) ** 2

    for number in range(start.specification.rounds):
        unknown = [client for client in CLIENTS if client not in reports]
        new = min(len(unknown), 1 if reports else 2)
        explored = seeds.stream(0, "explored", number).choice(unknown, new, replace=False).tolist()
        cohort, models = sorted(reports, key=score, reverse=True)[: 2 - new] + explored, []
        for client in cohort:
            losses.clear()
            models.append(trained(start.model, batches := start.one_pass(client), loss=loss))
            utility = start.samples[client] * torch.cat(losses).square().mean().sqrt().item()
            reports[client] = utility, steps_seconds(batches), number + 1
            if busy:
                busy[client] += steps_seconds(batches)
        set_to_mean(start.model, models, [start.samples[client] for client in cohort])
    return [start.model], 2 * (2 * MODEL_BYTES + 16 + len("utility seconds "))


def ifca(start, busy=None):
    models = [start.model, deepcopy(start.model)]
    with seeds.seeded(1):
        for layer in models[1].modules():
            if isinstance(layer, nn.Linear):
                layer.reset_parameters()
    for _ in range(start.specification.rounds):
        chosen, results = [], []
        for client in CLIENTS:
            inputs, targets = start.all_samples(client)
            chosen.append(models[torch.stack([F.cross_entropy(model(inputs), targets) for model in models]).argmin()])
            results.append(trained(chosen[client], batches := start.one_pass(client)))
            if busy:
                busy[client] += steps_seconds(batches) + 2 * passes_seconds(len(one) for _, one in batches) / 3
        assert len(set(chosen)) == 2, "both clusters have clients"
        for model in models:
            set_to_mean(
                model, results, [size * (one is model) for size, one in zip(start.samples, chosen, strict=True)]
            )
    return chosen, 4 * (3 * MODEL_BYTES + 8 + len("cluster "))


CLASSES = {power_of_choice: "PowerOfChoice:fraction=0.5", feddf: "FedDF", fedproto: "FedProto", heterofl: "HeteroFL"}
CLASSES |= {oort: "Oort:fraction=0.5", ifca: "IFCA"}


def specify(loop):
    strategy = f"{EXAMPLES / loop.__name__}.py:{CLASSES[loop]}"
    options = {"samples": 400, "workers": 4, "rounds": ROUNDS, "lr": 0.1, "partition": "dirichlet:0.5"}
    if loop is ifca:  # the rounding of the native kernels switches one ReLU in its third round
        options["kernels"] = "torch"
    return Specification(task="mnist-mini/mlp", strategy=strategy, **options)


@pytest.mark.parametrize("loop", CLASSES)
def test_an_example_equals_its_plain_loop(loop, tmp_path):
    models, bytes_per_round = loop(StartingPoint(specify(loop)))
    run = train(specify(loop), out=tmp_path / "run", quiet=True)
    for client, model in enumerate(models):
        ours = load_model(run, client=client if len(models) > 1 else None).module
        torch.testing.assert_close(vector(ours), vector(model), atol=1e-5, rtol=0)
    assert run.history[-1]["bytes"] == ROUNDS * bytes_per_round


def narrow_perceptron():
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 16), nn.ReLU(), nn.Linear(16, 10))


@pytest.mark.parametrize("loop", CLASSES)
def test_an_example_passes_all_checks(loop, monkeypatch):
    monkeypatch.setattr("shared_profiling.STATELESS", (__name__,))
    task = "mnist-mini/logistic"
    if loop in (fedproto, heterofl):  # these two need a hidden layer
        task = replace(load_task(task).first(96).first_tests(100), model=narrow_perceptron)
    checked = check_strategy(specify(loop).strategy, task=task, processes=loop in (oort, ifca), rounds=2, samples=96)
    assert checked.verdicts["compression=int8"].detail == "has an effect"


@pytest.mark.parametrize("loop", [oort, ifca])
def test_each_client_computes_as_long_as_in_the_plain_loop(loop, tmp_path):
    specification, busy = replace(specify(loop), rounds=6), [0.0] * 4
    loop(StartingPoint(specification), busy)
    nodes = RunView.read(train(specification, out=tmp_path / "run", quiet=True)).ledger["nodes"]
    assert [node["seconds"]["compute"] for node in nodes[:4]] == pytest.approx(busy, rel=1e-5)


def fedcm(start, alpha=0.1, steps=3):
    """Algorithm 2 of the paper, with the server's rate η_l · K, and a local rate that decays."""
    x, momentum = vector(start.model).double(), 0
    model = deepcopy(start.model).double()
    for number in range(start.specification.rounds):
        lr, changes = 0.1 * 0.8**number, []
        for client in start.choose(2, "cohort", number):
            y = x.clone()
            for _ in range(steps):
                inputs, targets = start.batch(client)
                vector_to_parameters(y, model.parameters())
                loss = F.cross_entropy(model(inputs.double()), targets)
                gradient = parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))
                y = y - lr * (alpha * gradient + (1 - alpha) * momentum)
            changes.append(y - x)
        momentum = -sum(changes) / (lr * steps * len(changes))
        x = x - lr * steps * momentum
    return x.float()


def test_fedcm_equals_its_plain_loop(tmp_path):
    strategy = f"{EXAMPLES / 'fedcm'}.py:FedCM:fraction=0.5,local_steps=3"
    specification = replace(specify(feddf), strategy=strategy, rounds=5, schedule="exponential:0.8")
    start = StartingPoint(specification)
    run = train(specification, out=tmp_path / "run", quiet=True)
    ours, theirs = vector(load_model(run).module), fedcm(start)
    assert (ours - theirs).norm() < 1e-4 * (theirs - vector(start.model)).norm()
    assert run.history[-1]["bytes"] == 5 * 2 * 3 * MODEL_BYTES
    check_strategy(specification.strategy, task="mnist-mini/logistic", processes=False, rounds=2, samples=96)
    with pytest.raises(UserError, match="at least 1"):
        replace(specification, strategy=strategy.replace("local_steps=3", "local_steps=0"))


def test_the_logged_terms_add_up_to_the_loss(tmp_path):
    row = train(replace(specify(fedproto), partition="iid", batch_size=20), out=tmp_path / "run").history[-1]
    assert row["logged"]["pull"] > 0
    assert row["logged"]["fit"] + row["logged"]["pull"] == pytest.approx(row["train_loss"], rel=1e-5)


def test_a_smaller_model_takes_less_time(tmp_path):
    run = train(replace(specify(heterofl), partition="iid", batch_size=100), out=tmp_path / "run")
    whole, narrow, *_ = (node["seconds"]["compute"] for node in RunView.read(run).ledger["nodes"])
    assert 20_535 / 199_210 < narrow / whole < 0.35
