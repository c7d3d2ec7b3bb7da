"""Between two exchanges, no library lets the workers wait for each other, and each logs what it would with DDP."""

import json
from unittest.mock import patch

import pytest
import torch
from torch.testing import assert_close

from hosts import LIBRARIES, on_hosts

pytestmark = [pytest.mark.slow, pytest.mark.unix, pytest.mark.needs("lightning", "peft")]
needs_trl = pytest.mark.needs("trl")
TRL = [pytest.param(name, marks=needs_trl) for name in ("sft", "dpo")]
DILOCO = "diloco:period=5"


def programs():
    from integrations import waits  # only the ranks import the libraries

    if not torch.distributed.is_initialized():
        torch.distributed.init_process_group("gloo")
    return waits


def count_collectives(library):
    """In one pass, with DiLoCo and with the library's DDP."""
    waits = programs()
    if library == "lightning":
        return [waits.with_lightning(strategy) for strategy in (DILOCO, None)]
    return [waits.with_trl(library, strategy, max_steps=2)[1] for strategy in (DILOCO, None)]


@pytest.mark.parametrize("library", ["lightning", *TRL])
def test_a_pass_has_no_collective_operation(library, at_two_hosts):
    for ours, theirs in at_two_hosts(count_collectives, library):
        assert ours == 0 < theirs


def logs(library):
    """With all-reduce, with the same if it publishes after every step, and with DDP."""
    waits = programs()
    from manyhands.integrations import trl_metrics

    def history(strategy):
        rows = waits.with_trl(library, strategy)[0].state.log_history
        timed = ("runtime", "per_second")
        return [{name: value for name, value in row.items() if not name.endswith(timed)} for row in rows]

    usual = history("all-reduce")
    patch.object(trl_metrics, "LONGEST_WAIT", 1).start()
    return usual, history("all-reduce"), history(None)


@pytest.mark.parametrize("library", TRL)
def test_trl_logs_the_numbers_that_it_logs_with_ddp(library, at_two_hosts):
    for *ours, theirs in at_two_hosts(logs, library):
        assert {"entropy", "mean_token_accuracy", "num_tokens"} <= theirs[0].keys()
        assert_close(ours, [theirs, theirs], atol=1e-5, rtol=1e-5)


def tokens_of_an_epoch(library):
    """As TRL has logged them, and in the texts with their end."""
    waits, weight = programs(), 3 - 2 * torch.distributed.get_rank()
    trainer, _ = waits.with_trl(library, DILOCO, {"weight": weight}, max_steps=-1, num_train_epochs=1, logging_steps=1)
    logged = max(row.get("num_tokens", 0) for row in trainer.state.log_history)
    texts = [waits.text(row) for row in range(21)]
    return logged, sum(len(text.split()) + 1 for text in texts)


@needs_trl
def test_unequal_workers_count_each_token_once(at_two_hosts):
    for logged, in_texts in at_two_hosts(tokens_of_an_epoch, "sft"):
        assert logged == in_texts


def loaders_of_other_lengths():
    def get_train_dataloader(trainer):
        rows = trainer.train_dataset.select(range((18, 8)[torch.distributed.get_rank()]))
        return torch.utils.data.DataLoader(rows, 2, collate_fn=trainer.data_collator)

    trainer, _ = programs().with_trl("sft", DILOCO, methods={"get_train_dataloader": get_train_dataloader})
    return trainer.state.global_step


@needs_trl
def test_epochs_may_end_at_different_steps(at_two_hosts):
    assert at_two_hosts(loaders_of_other_lengths) == [7, 7]


def gather_in_each_pass():
    """A single process, which would wait for the others twice in each pass."""
    import transformers

    from integrations.entrances import ROWS, Model
    from manyhands.integrations.transformers import Trainer

    class Gathering(Trainer):
        def compute_loss(self, *arguments, **named):
            self.accelerator.reduce(self.accelerator.gather_for_metrics(torch.ones(1)))
            return super().compute_loss(*arguments, **named)

    options = {"max_steps": 12, "per_device_train_batch_size": 1, "gradient_accumulation_steps": 3, "eval_steps": 4}
    args = transformers.TrainingArguments("out", use_cpu=True, eval_strategy="steps", save_strategy="epoch", **options)
    Gathering(Model(), args, train_dataset=ROWS, eval_dataset=ROWS, strategy="single").train()


def test_a_trial_tells_advise_its_round_trips_and_intervals(tmp_path):
    (rank,) = on_hosts(tmp_path, gather_in_each_pass, disks="a", imported=LIBRARIES)
    assert rank.status == 0, rank.printed
    step, run = (
        json.loads((tmp_path / "a/out/manyhands-run" / name).read_text()) for name in ("step.json", "run.json")
    )
    assert (step["round_trips"], run["script"]["accumulation"], run["script"]["intervals"]) == (6, 3, [4, 8])
