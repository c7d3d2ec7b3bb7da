"""Trainings that note the collective operations of their library. Without a strategy, they use its DDP."""

import datasets
import lightning
import peft
import tokenizers
import torch
import transformers
from torch.utils.data import DataLoader

from integrations.entrances import ROWS, Model
from manyhands.integrations.lightning import Strategy
from manyhands.integrations.transformers import TrainerMixin
from manyhands.scripts.distribute.torch_private import count_collectives

PASSES = 2
WORDS = "end a b c d e".split()  # noqa: SIM905


class Counting(transformers.TrainerCallback):
    """Notes the operations so far before each pass, from the second step on."""

    def __init__(self):
        self.counts = []

    def on_step_begin(self, args, state, *_, **__):
        if state.global_step > 0:
            self.counts.append(count_collectives())

    on_substep_end = on_step_begin


def text(number):
    """Their lengths differ, so that a mean of the ranks' means would be wrong."""
    return " ".join(WORDS[1 + (number * place) % 5] for place in range(2 + number % 7)) + " "


def trl_trainer(name, strategy, ours=None, methods=None, **options):
    import trl

    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: at for at, word in enumerate(WORDS)}, "end"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    kind, config = {"sft": (trl.SFTTrainer, trl.SFTConfig), "dpo": (trl.DPOTrainer, trl.DPOConfig)}[name]
    rows = [{"text": text(row)} for row in range(21)]
    if name == "dpo":
        rows = [{"prompt": "a ", "chosen": text(row), "rejected": text(row + 3)} for row in range(21)]
    if strategy:
        kind, ours = type("Mixed", (TrainerMixin, kind), methods or {}), {"strategy": strategy, **(ours or {})}
    usual = {"max_steps": 7, "per_device_train_batch_size": 2, "gradient_accumulation_steps": PASSES}
    usual |= {"logging_steps": 2, "eval_strategy": "steps", "eval_steps": 5, "save_strategy": "no"}
    usual |= {"use_cpu": True, "bf16": False, "learning_rate": 0.01, "optim": "sgd", "disable_tqdm": True}
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=6, initializer_range=0.3, **sizes))
    return kind(
        model=model,
        args=config("out", **usual | options),
        train_dataset=datasets.Dataset.from_list(rows),
        eval_dataset=datasets.Dataset.from_list(rows[:8]),
        processing_class=transformers.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end", pad_token="end"),
        peft_config=peft.LoraConfig(task_type="CAUSAL_LM"),
        **ours or {},
    )


def with_trl(*arguments, **options):
    """Returns the trainer after its training, and the collective operations in one pass."""
    trainer = trl_trainer(*arguments, **options)
    trainer.add_callback(counting := Counting())
    trainer.train()
    return trainer, counting.counts[1] - counting.counts[0]


def with_lightning(strategy):
    """The collective operations in one pass."""
    counts = []
    options = {"accelerator": "cpu", "num_nodes": 2, "max_steps": 4, "accumulate_grad_batches": 3, "barebones": True}
    trainer = lightning.Trainer(strategy=Strategy(strategy) if strategy else "ddp", default_root_dir="out", **options)
    trainer.fit(Model(lambda _: counts.append(count_collectives())), DataLoader(ROWS, 1))
    return counts[8] - counts[7]
