"""Use a strategy in Trainer: manyhands launch --hosts 1 --per-host 2 examples/with_trainer.py --strategy auto

It needs the extra huggingface, but no download.
"""

import argparse

import torch
from torch import nn
from transformers import PrinterCallback, TrainingArguments

import manyhands
from manyhands.integrations.transformers import Trainer

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--strategy", default="auto")
parser.add_argument("--out", default="runs/trainer")
options = parser.parse_args()


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))

    def forward(self, images, labels):
        logits = self.layers(images)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


def samples(split):
    return [{"images": image / 255, "labels": label} for image, label in zip(split.inputs, split.targets, strict=True)]


digits = manyhands.load_task("mnist-mini/mlp")  # only for its data
args = TrainingArguments(
    options.out,
    learning_rate=0.005,
    per_device_train_batch_size=32,
    num_train_epochs=2,
    use_cpu=not torch.cuda.is_available(),
    disable_tqdm=True,
    report_to=[],
)
torch.manual_seed(0)
trainer = Trainer(
    model=Classifier(),
    args=args,
    train_dataset=samples(digits.train),
    eval_dataset=samples(digits.test),
    strategy=options.strategy,
)
trainer.remove_callback(PrinterCallback)
trainer.train()
loss = trainer.evaluate()["eval_loss"]
if trainer.is_world_process_zero():
    print(f"test loss {loss:.3f}")
