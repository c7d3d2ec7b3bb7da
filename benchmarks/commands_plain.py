"""The plain work beside the commands of `commands.py`. It takes only the model and the data from manyhands.

python benchmarks/commands_plain.py TASK EPOCHS     trains for so many epochs, then evaluates
"""

import sys

import torch
import torch.nn.functional as F

import manyhands as mh

BATCH, TEST_BATCH = 32, 500

if __name__ == "__main__":
    task, epochs = mh.load_task(sys.argv[1]), int(sys.argv[2])
    model = task.model()
    for _ in range(epochs):
        for rows in torch.randperm(len(task.train)).split(BATCH):
            F.cross_entropy(model(task.train.inputs[rows] / 255), task.train.targets[rows]).backward()
            with torch.no_grad():  # torch.optim would take a second to import the compiler
                for parameter in model.parameters():
                    parameter.sub_(parameter.grad, alpha=0.05)
            model.zero_grad()
    with torch.no_grad():
        classes = torch.cat([model.eval()(images / 255).argmax(1) for images in task.test.inputs.split(TEST_BATCH)])
    print(float((classes == task.test.targets).float().mean()))
