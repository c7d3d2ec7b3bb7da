"""Trains eight federated methods with PFLlib's own code and with manyhands, and compares their weights.

    git clone https://github.com/TsingZ0/PFLlib
    python benchmarks/pfllib.py PFLlib

It runs the code in that folder, which needs h5py, matplotlib and scikit-learn. It writes nothing there.

Both sides get the same initial weights, and the same five clients with skewed parts of mnist-mini. All clients take
part in each round, and take full batches, so that no random choice differs. The table has the distance between the two
results, as a share of how far the weights have moved. For personalised methods, it includes all clients' models.
The exit status is 1 if a distance exceeds `LIMIT`, unless `KNOWN` explains it.
"""

import argparse
import contextlib
import io
import math
import sys
import warnings
from collections import OrderedDict
from collections.abc import Sequence
from copy import deepcopy
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

import manyhands as mh

ROUNDS, EPOCHS, LR, DECAY, MU, ALPHA, TEMPERATURE = 4, 3, 0.1, 0.8, 0.5, 0.01, 0.5
SIZES = (40, 60, 80, 100, 120)
"""the training samples of each client"""
LIMIT = 1e-4
DATASET = "skewed"

Samples = tuple[Tensor, Tensor]


class Method(NamedTuple):
    """One method on both sides."""

    strategy: str
    server: str
    """the module in PFLlib's ``flcore.servers``, and its class"""
    own_model: str = ""
    """the attribute of PFLlib's client that has its personal model, if it has one"""


METHODS = {
    "FedAvg": Method("fedavg", "serveravg.FedAvg"),
    "FedProx": Method(f"fedprox:mu={MU}", "serverprox.FedProx"),
    "SCAFFOLD": Method("scaffold", "serverscaffold.SCAFFOLD"),
    "FedDyn": Method(f"feddyn:alpha={ALPHA}", "serverdyn.FedDyn"),
    "MOON": Method(f"moon:mu={MU},temperature={TEMPERATURE}", "servermoon.MOON"),
    "FedPer": Method("fedper", "serverper.FedPer", "model"),
    "FedRep": Method(f"fedrep:head_epochs={EPOCHS}", "serverrep.FedRep", "model"),
    "Ditto": Method(f"ditto:pull={MU}", "serverditto.Ditto", "model_per"),
}
KNOWN = {
    ("FedDyn", False): "PFLlib's penalty is the norm of the change, and the paper's is its square.",
    ("FedDyn", True): "PFLlib's penalty is the norm of the change, and the paper's is its square.",
    ("SCAFFOLD", True): "With decay, PFLlib still divides the distance of the steps by the first learning rate.",
}
"""why the two sides differ, by method and by whether the rate decays"""


def network() -> nn.Module:
    """Make an MLP with the two parts that PFLlib expects."""
    torch.manual_seed(0)
    base = nn.Sequential(nn.Flatten(), nn.Linear(784, 32), nn.Tanh())
    return nn.Sequential(OrderedDict(base=base, head=nn.Linear(32, 10)))


def skewed_clients() -> list[Samples]:
    """Sort some images by their class, and cut them into parts of these `SIZES`."""
    train = mh.load_task("mnist-mini/mlp").train
    images, classes = train.inputs[: sum(SIZES)].float() / 255, train.targets[: sum(SIZES)]
    return [(images[part], classes[part]) for part in classes.argsort(stable=True).split(SIZES)]


def vector_of(models: Sequence[nn.Module]) -> Tensor:
    return torch.cat([parameters_to_vector(model.parameters()).detach() for model in models])


def write_dataset(clients: Sequence[Samples], folder: Path) -> None:
    """Store the clients' samples as PFLlib reads them. Its tests do not matter here, so they get the same samples."""
    for part in ("train", "test"):
        (place := folder / "dataset" / DATASET / part).mkdir(parents=True)
        for rank, (images, classes) in enumerate(clients):
            samples = np.array({"x": images.numpy(), "y": classes.numpy()})
            np.savez(place / f"{rank}.npz", data=samples)


def options_of_pfllib(name: str, decays: bool) -> argparse.Namespace:
    """Return what PFLlib's command line would give its server."""
    off = "few_shot random_join_ratio time_select auto_break dlg_eval client_drop_rate train_slow_rate send_slow_rate"
    unused = "dlg_gap top_cnt batch_num_per_client num_new_clients fine_tuning_epoch_new"
    return argparse.Namespace(
        **dict.fromkeys(f"{off} {unused}".split(), 0),
        algorithm=name,
        model=network(),
        dataset=DATASET,
        device="cpu",
        goal="agreement",
        save_folder_name="items",
        num_classes=10,
        num_clients=len(SIZES),
        join_ratio=1.0,
        global_rounds=ROUNDS - 1,  # it trains one round more than this
        eval_gap=ROUNDS,
        time_threthold=math.inf,
        batch_size=min(SIZES),
        local_epochs=EPOCHS,
        plocal_epochs=EPOCHS,
        local_learning_rate=LR,
        learning_rate_decay=decays,
        learning_rate_decay_gamma=DECAY,
        server_learning_rate=1.0,
        mu=MU,
        alpha=ALPHA,
        tau=TEMPERATURE,
    )


def with_pfllib(name: str, decays: bool, folder: Path) -> Tensor:
    """Train with PFLlib, and return the weights of its models."""
    method = METHODS[name]
    module, _, kind = method.server.partition(".")
    (working := folder / "system").mkdir(exist_ok=True)  # it finds its data and its results from there
    with contextlib.chdir(working), contextlib.redirect_stdout(io.StringIO()), warnings.catch_warnings(action="ignore"):
        server: Any = getattr(import_module(f"flcore.servers.{module}"), kind)(options_of_pfllib(name, decays), 0)
        for client in server.clients:
            client.batch_size = client.train_samples
        server.train()
    if not method.own_model:
        return vector_of([server.global_model])
    server.send_models()  # a personal model has the shared layers of the last round
    return vector_of([getattr(client, method.own_model) for client in server.clients])


def with_manyhands(name: str, decays: bool, clients: Sequence[Samples], folder: Path) -> Tensor:
    """Train with manyhands, and return the weights of the same models."""
    method, task = METHODS[name], mh.Task(model=network(), train=list(clients), test=list(clients))
    specification = mh.Specification(
        strategy=f"{method.strategy}{',' if ':' in method.strategy else ':'}local_epochs={EPOCHS}",
        workers=len(clients),
        partition="groups",
        rounds=ROUNDS,
        batch_size=max(SIZES),
        optimizer="sgd",
        lr=LR,
        schedule=f"exponential:{DECAY}" if decays else "constant",
    )
    run = mh.train(specification, task=task, out=folder / f"{name}-{decays}", quiet=True)
    ranks = range(len(clients)) if method.own_model else [None]
    return vector_of([deepcopy(mh.load_model(run, client=rank, task=task).module) for rank in ranks])


def distance(name: str, decays: bool, clients: Sequence[Samples], folder: Path) -> float:
    """Return the distance between both results, as a share of how far PFLlib has moved the weights."""
    theirs, ours = with_pfllib(name, decays, folder), with_manyhands(name, decays, clients, folder)
    initial = vector_of([network()])
    return float((ours - theirs).norm() / (theirs.view(-1, len(initial)) - initial).norm())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path, help="the folder of PFLlib")
    system = parser.parse_args().checkout.resolve() / "system"
    if not (system / "flcore").is_dir():
        parser.error(f"{system.parent} is not a checkout of PFLlib: it has no folder system/flcore")
    sys.path.insert(0, str(system))
    sys.dont_write_bytecode = True
    try:
        import_module("flcore.servers.serveravg")
    except ModuleNotFoundError as error:
        parser.error(f"PFLlib needs the package {error.name}: install it")

    clients, has_failed = skewed_clients(), False
    print(f"| method | constant rate | `exponential:{DECAY}` |\n|---|---|---|")
    with TemporaryDirectory() as scratch:
        write_dataset(clients, Path(scratch))
        for name in METHODS:
            distances = {decays: distance(name, decays, clients, Path(scratch)) for decays in (False, True)}
            print(f"| {name} | {distances[False]:.0e} | {distances[True]:.0e} |", flush=True)
            has_failed |= any(not found <= LIMIT for decays, found in distances.items() if (name, decays) not in KNOWN)
    print("", *dict.fromkeys(f"- {name}: {why}" for (name, _), why in KNOWN.items()), sep="\n")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
