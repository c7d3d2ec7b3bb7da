"""Real pretrained models are above the real thresholds. They train with the kernels that a user gets by default."""

import json
from functools import partial
from itertools import product

import pytest
import torch
import transformers
from torch.nn.utils import parameters_to_vector

from manyhands import RunView, Specification, Task, train
from manyhands.cli.main import main

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("native_kernels", "early", "operations", "judged"),
]

PRAISE = "and so we told the cook."
DISHES = "soup", "bread", "fish", "salad", "cake", "rice", "tea", "pie", "wine", "cheese", "steak", "pasta"
VERDICTS = {
    "good": ("great", "lovely", "superb", "tasty", "perfect"),
    "bad": ("awful", "bad", "rotten", "poor", "vile"),
}


@pytest.fixture(autouse=True)
def machine_has_one_core(monkeypatch):
    """That changes no bit. Threads of the kernels would wait for each other while other tests have the cores."""
    monkeypatch.setattr("manyhands.clusters.simulated.executors.executor.available_cores", lambda: 1)


def available(name):
    try:
        transformers.AutoConfig.from_pretrained(name)
    except OSError:
        pytest.skip(f"{name} cannot be downloaded")
    return name


def kernels_of(folder):
    return RunView.read(folder).record["kernels"]["chosen"]


def test_minilm_learns_to_classify_reviews(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with open("reviews.jsonl", "w") as file:
        for dish, owner, (label, words) in product(DISHES, ("the", "my", "our"), VERDICTS.items()):
            for word in words:
                print(json.dumps({"text": f"{owner} {dish} was {word}", "label": label}), file=file)
    task = f"reviews.jsonl/hf:{available('sentence-transformers/all-MiniLM-L6-v2')}"
    assert main(f"train --task {task} --optimizer adamw --lr 5e-5 --workers 2 --epochs 2 --out run".split()) == 0
    assert kernels_of(tmp_path / "run") == "dense"
    answers = transformers.pipeline("text-classification", "run")(["the stew was lovely", "the stew was awful"])
    assert [answer["label"] for answer in answers] == ["good", "bad"]


def test_distilgpt2_with_lora_saves_the_model_that_it_scores(tmp_path):
    name = available("distilbert/distilgpt2")
    tokenizer = transformers.AutoTokenizer.from_pretrained(name, pad_token="<|endoftext|>")
    items = [tokenizer(f"Our {dish} was {word} today, {PRAISE}") for dish in DISHES[:8] for word in VERDICTS["good"]]
    collate = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
    load = partial(transformers.AutoModelForCausalLM.from_pretrained, n_layer=2)
    task = Task(model=lambda: load(name), train=items, test=items[:4], collate=collate)
    run = train(Specification(strategy="single", epochs=1, batch_size=2, lora="rank=4"), task=task, out=tmp_path)
    assert kernels_of(run) == "dense"
    with torch.no_grad():
        before, after = (load(source)(**collate(items[:4])).loss.item() for source in (name, tmp_path))
    assert run.history[-1]["test_loss"] == pytest.approx(after, rel=1e-3)
    assert after < before - 0.02


def test_resnet50_takes_the_step_of_a_plain_loop(tmp_path):
    name = available("microsoft/resnet-50")
    load = transformers.AutoModelForImageClassification.from_pretrained
    images = torch.randn(8, 3, 64, 64, generator=torch.Generator().manual_seed(0))
    data = {"pixel_values": images, "labels": torch.arange(8)}
    specification = Specification(strategy="single", epochs=1, batch_size=8, lr=0.001)
    run = train(specification, task=Task(model=lambda: load(name), train=data, test=data), out=tmp_path)
    assert kernels_of(run) == "winograd"
    (plain := load(name).train())(**data).loss.backward()
    wanted = -0.001 * parameters_to_vector(weight.grad for weight in plain.parameters())
    taken = parameters_to_vector(load(tmp_path).parameters()) - parameters_to_vector(plain.parameters())
    assert (taken - wanted).norm() < 0.05 * wanted.norm()  # rounding switches some ReLUs
