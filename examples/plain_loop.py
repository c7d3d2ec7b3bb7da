"""Check a strategy against its paper: local SGD, written as a plain loop, must end with the weights of a run.

python examples/plain_loop.py
"""

import argparse

import torch
import torch.nn.functional as F
from safetensors.torch import load_file

from manyhands import Specification, StartingPoint, train
from manyhands.strategies import LocalSGD

STEPS, PERIOD, LR = 94, 4, 0.1  # an epoch of two workers has 94 steps

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--out", help="folder of the run")
arguments = parser.parse_args()

specification = Specification(task="mnist-mini/logistic", strategy=LocalSGD(period=PERIOD), workers=2, epochs=1, lr=LR)
start = StartingPoint(specification)
x = [[p.detach().double() for p in start.model.parameters()] for _ in range(start.workers)]

for t in range(STEPS):
    for i in range(start.workers):
        inputs, targets = start.batch(i)
        weights = [p.requires_grad_() for p in x[i]]
        loss = F.cross_entropy(F.linear(inputs.double().flatten(1), *weights), targets)
        gradients = torch.autograd.grad(loss, weights)
        x[i] = [(p - LR * g).detach() for p, g in zip(weights, gradients, strict=True)]
    if (t + 1) % PERIOD == 0 or t + 1 == STEPS:
        x = [[(p + q) / 2 for p, q in zip(*x, strict=True)]] * 2

saved = load_file(train(specification, out=arguments.out) / "model.safetensors")
names = [name for name, _ in start.model.named_parameters()]
difference = max(float((p - saved[name]).abs().max()) for name, p in zip(names, x[0], strict=True))
print(f"the weights differ by at most {difference:.1e}")
