"""What ``weight`` gains in Trainer if one of two hosts is three times slower. The limit is 1.33 times the fast host.

A small BERT trains with "auto" on two emulated hosts at 100 Mbit/s (Linux and root). After each step, the slow host
sleeps for twice the time that it has computed. It is as busy while the fast host trains alone.

With --devices, the hosts compute little, and sleep for 5 or 15 ms per sample, as if they waited for a GPU. Then they
cannot slow each other.
"""

import argparse
import os
import time
from statistics import median
from tempfile import TemporaryDirectory

import torch
import transformers

from manyhands import Processes
from manyhands.clusters.processes.start.pool import ProcessPool
from manyhands.clusters.processes.start.worker_process import ProcessRank
from manyhands.integrations.transformers import Trainer
from worth_ways import launcher_variables

STEPS, BATCH, TOKENS, SLOWDOWN = 100, 64, 32, 3
SECONDS_PER_SAMPLE = 0.005
WEIGHTS = {"equal shares": (1, 1), "weight=0.75 and 0.25": (0.75, 0.25)}


class Slow(transformers.TrainerCallback):
    def on_step_begin(self, *_: object, **__: object) -> None:
        self._start = time.thread_time()

    def on_step_end(self, *_: object, **__: object) -> None:
        time.sleep((SLOWDOWN - 1) * (time.thread_time() - self._start))


def train(place: ProcessRank, weights: tuple[float, float] | None, steps: int, has_devices: bool) -> float:
    """The seconds of the whole training. Without weights, each host trains alone, and both end together."""
    is_slow, tokens = place.rank == 1, 2 if has_devices else TOKENS
    torch.manual_seed(0)
    sizes = {"hidden_size": 128, "intermediate_size": 512, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.BertConfig(vocab_size=256, max_position_embeddings=TOKENS, **sizes)
    rows = [{"input_ids": row, "labels": row[0] % 2} for row in torch.randint(256, (STEPS * BATCH, tokens))]
    with TemporaryDirectory() as out, launcher_variables(is_alone=not weights):
        arguments = transformers.TrainingArguments(
            out,
            max_steps=steps // SLOWDOWN if is_slow and not weights else steps,
            per_device_train_batch_size=BATCH // 2 if weights else BATCH,
            save_strategy="no",
            use_cpu=True,
            ddp_backend="gloo" if weights else None,
            report_to="none",
            disable_tqdm=True,
        )
        model = transformers.BertForSequenceClassification(config)
        options = {"model": model, "args": arguments, "train_dataset": rows}
        if has_devices:
            seconds = SECONDS_PER_SAMPLE * (SLOWDOWN if is_slow else 1)
            model.classifier.register_forward_pre_hook(lambda _, inputs: time.sleep(seconds * len(inputs[0])))
        elif is_slow:
            options["callbacks"] = [Slow()]
        if weights:
            trainer = Trainer(**options, strategy="auto", weight=weights[place.rank])
        else:
            trainer = transformers.Trainer(**options)
        trainer.remove_callback(transformers.PrinterCallback)
        start = time.perf_counter()
        trainer.train()
        return time.perf_counter() - start


def main(repeats: int, has_devices: bool) -> None:
    speeds: dict[str, list[float]] = {name: [] for name in WEIGHTS}
    with ProcessPool(2, Processes(threads=1, hosts=2, network="100Mbit/s")) as pool:
        pool.call(train, (1, 1), 6, has_devices)  # imports and first calls
        for _ in range(repeats):
            alone = pool.call(train, None, STEPS, has_devices)[0]
            for name, weights in WEIGHTS.items():
                speeds[name].append(alone / max(pool.call(train, weights, STEPS, has_devices)))
    for name, ratios in speeds.items():
        print(f"{name}: {median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f}) times the fast host's samples/s")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--devices", action="store_true")
    given = parser.parse_args()
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_DISABLE_TELEMETRY="1", WANDB_MODE="offline")
    main(given.repeats, given.devices)
