"""A paper's table and figure: FedCM against FedAvg, FedProx, SCAFFOLD and FedDyn, on Fashion-MNIST with two splits.

python examples/fedcm.py            50 rounds
python examples/fedcm.py --full     500 rounds

Each method tunes its learning rate on validation data, and then trains with three seeds. The folder of the study gets
table.tex and accuracy.pdf.

Xu et al. 2021, FedCM: Federated Learning with Client-level Momentum, https://arxiv.org/abs/2106.10874
"""

import argparse
from dataclasses import dataclass

import manyhands as mh
from manyhands.strategies import Aggregation, FedAvg, FedDyn, FedProx, Scaffold, UniformMean


@dataclass(frozen=True, kw_only=True)
class FedCM(FedAvg):
    """Clients mix each gradient with the mean direction of all steps of the round before."""

    alpha: float = 0.1
    """weight of a client's own gradient (α in the paper); 1 gives FedAvg"""
    local_steps: mh.Count = 10
    """steps of each client in a round (K in the paper)"""
    aggregation: Aggregation = UniformMean()
    """how the server combines the replies; in the paper, all clients count the same"""

    name = "fedcm"
    local_passes = 1  # each step has one forward and one backward pass

    def momentum(self, node):
        return node.kept("momentum", node.initial_weights.new_zeros(node.layout.parameters))

    def outgoing(self, node):
        return node.weights, self.momentum(node)

    def local_step(self, model, optimizer, batch, local):
        model.zero_grad()
        loss = local.task_loss(model, batch)
        loss.backward()
        parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        momenta = local.received[1].split([parameter.numel() for parameter in parameters])
        for parameter, momentum in zip(parameters, momenta, strict=True):
            parameter.grad.lerp_(momentum.view_as(parameter), 1 - self.alpha)  # α g + (1 − α) Δ
        optimizer.step()
        return loss

    def update(self, node, mean, clients):
        change = mean[0][: node.layout.parameters]
        self.momentum(node).copy_(-change / (node.lr * self.local_steps))
        super().update(node, mean, clients)


SPLITS = {"iid": "IID", "dirichlet:0.3": "Dir(0.3)"}
METHODS = {FedAvg: "FedAvg", FedProx: "FedProx", Scaffold: "SCAFFOLD", FedDyn: "FedDyn", FedCM: "FedCM"}
LABELS = {method.name: label for method, label in METHODS.items()} | SPLITS | {"fashion-mnist/mlp": "Fashion-MNIST"}

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--full", action="store_true", help="train for 500 rounds")
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--samples", type=int, help="use only so many training and test samples")
    parser.add_argument("--out", default="runs/fedcm", help="folder of the study")
    args = parser.parse_args()
    runs = [
        mh.Specification(
            task="fashion-mnist/mlp",
            strategy=method(fraction=0.1, local_steps=5),
            workers=100,
            partition=split,
            rounds=500 if args.full else args.rounds,
            batch_size=32,
            optimizer="sgd:momentum=0",
            schedule="exponential:0.998",
            evaluate_every=5,
            samples=args.samples,
            test_samples=args.samples,
        )
        for split in SPLITS
        for method in METHODS
    ]
    study = mh.compare(runs, seeds=[0, 1, 2], tune={"lr": [0.03, 0.1, 0.3, 1.0]}, out=args.out)

    table = study.table("accuracy", by="partition", labels=LABELS, bold=True)
    (study.folder / "table.tex").write_text(table.to_latex(), encoding="utf-8")
    study.figure("dirichlet_0_3_accuracy_by_round", study.folder / "accuracy.pdf", labels=LABELS, ylim=(0.5, 0.9))
    print(table)
