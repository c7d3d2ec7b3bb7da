"""Texts that the tokenizers and collators of Hugging Face make into batches."""

from copy import deepcopy

import pytest
import torch

from both_sides import crossed
from manyhands import Task
from own_loop import assert_same, own_loop, specify, trained

transformers = pytest.importorskip("transformers")
pytestmark = pytest.mark.slow

WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "good", "bad", "very", "film"]
TEXTS = ["very " * (number % 5) + ("good film" if number % 2 else "bad") for number in range(56)]
TOKENIZER = transformers.BertTokenizer(vocab={word: number for number, word in enumerate(WORDS)})


def bert():
    sizes = {"dim": 8, "hidden_dim": 8, "n_heads": 2, "n_layers": 2, "max_position_embeddings": 16}
    rates = {"dropout": 0.0, "attention_dropout": 0.0, "seq_classif_dropout": 0.0}
    config = transformers.DistilBertConfig(vocab_size=len(WORDS), **sizes, **rates)
    return transformers.DistilBertForSequenceClassification(config)


def tokenized(items):
    batch = TOKENIZER([text for text, _ in items], padding=True, return_tensors="pt", return_token_type_ids=False)
    batch["labels"] = torch.tensor([label for _, label in items])
    return batch


PAIRS = [(text, number % 2) for number, text in enumerate(TEXTS)]
ENCODED = [{**TOKENIZER(text, return_token_type_ids=False), "label": label} for text, label in PAIRS]
WAYS = {
    "collator": (ENCODED, transformers.DataCollatorWithPadding(TOKENIZER), None),
    "tokenizer": (PAIRS, tokenized, None),
    "copied in the step": (PAIRS, tokenized, lambda model, batch: model(**deepcopy(batch)).loss),
}


@pytest.mark.usefixtures("operations")
@pytest.mark.parametrize(("way", "strategy"), crossed(WAYS, ["single", "fedavg", "zero"]))
def test_a_batch_encoding(way, strategy, tmp_path):
    items, collate, step = WAYS[way]
    task = Task(model=bert, train=items[:48], test=items[48:], collate=collate, step=step)
    same = specify("all-reduce" if strategy == "zero" else strategy)
    wanted = own_loop(same, task, bert, lambda model, rows: model(**collate([items[row] for row in rows])).loss)
    assert_same(trained(specify(strategy), task, tmp_path / "run"), wanted)
