"""Tiny models of transformers and peft go in and come out. Plain loops with these libraries give the right values."""

import csv
import json
import shutil
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

from manyhands import Specification, StartingPoint, Task, compare, lab, load_task, train
from manyhands.cli.main import main
from manyhands.learner.inspection import probe
from manyhands.learner.lora import Lora
from manyhands.plugins.inference.model import load_model
from manyhands.runs.folder import RunFolder
from manyhands.strategies import FedAvg, Single
from manyhands.studies.retime import retime
from manyhands.utils.errors import UserError

pytestmark = pytest.mark.slow

WORDS = ["<end>", "<unk>", "good", "fine", "bad", "poor", "film", "book", "very"]
TEXTS = [f"{'very ' * (row % 3)}{WORDS[2 + row % 4]} {WORDS[6 + row % 5 % 2]}" for row in range(24)]
MOODS = ["glad" if row % 4 < 2 else "sad" for row in range(24)]
LR = 0.2


@pytest.fixture(autouse=True)
def trials_are_short(monkeypatch: pytest.MonkeyPatch) -> None:
    """These models stand for large ones, whose trial has few steps."""
    monkeypatch.setattr(probe, "STEPS", probe.FEW_STEPS)


@pytest.fixture(scope="module")
def hf() -> Any:
    return pytest.importorskip("transformers")


@pytest.fixture(scope="module")
def home(hf: Any, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Checkpoints without dropout called gpt2, bert and resnet, and reviews as CSV and JSON Lines."""
    from tokenizers import Tokenizer, models, pre_tokenizers

    folder = tmp_path_factory.mktemp("home")
    words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, "<unk>"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    sizes = {"vocab_size": len(WORDS), "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    sizes |= {"max_position_embeddings": 16, "initializer_range": 0.3, "bos_token_id": 0, "eos_token_id": 0}
    torch.manual_seed(0)
    gpt2 = hf.GPT2LMHeadModel(hf.GPT2Config(**sizes, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0))
    still = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    bert = hf.BertModel(hf.BertConfig(**sizes, **still, intermediate_size=8))
    for name, model in (("gpt2", gpt2), ("bert", bert)):
        model.save_pretrained(folder / name)
        hf.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<end>").save_pretrained(folder / name)
    resnet = hf.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic", num_labels=7)
    hf.ResNetForImageClassification(resnet).save_pretrained(folder / "resnet")
    processor = {"image_processor_type": "ViTImageProcessor", "size": {"height": 16, "width": 16}}
    (folder / "resnet" / "preprocessor_config.json").write_text(json.dumps(processor))
    rows = [{"text": TEXTS[row], "mood": MOODS[row], "user": "ab"[row % 3 > 0]} for row in range(24)]
    (folder / "reviews.jsonl").write_text("\n".join(map(json.dumps, rows)))
    with (folder / "reviews.csv").open("w") as file:
        csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
    return folder


def whole_batches(name: str = "", **options: Any) -> Specification:
    """Three steps on all samples, so that their order does not matter."""
    return Specification(**{"task": name, "strategy": Single(), "batch_size": 24, "epochs": 3, "lr": LR} | options)


def descend(model: Any, batch: dict[str, Tensor], steps: int = 3) -> Any:
    optimizer = torch.optim.SGD([one for one in model.parameters() if one.requires_grad], lr=LR)
    for _ in range(steps):
        optimizer.zero_grad()
        model.train()(**batch).loss.backward()
        optimizer.step()
    return model.eval()


def assert_same(found: Any, wanted: Any) -> None:
    torch.testing.assert_close(found.state_dict(), wanted.state_dict(), atol=2e-5, rtol=1e-4)


def reviews(hf: Any, run: Path) -> dict[str, Tensor]:
    tokens = hf.AutoTokenizer.from_pretrained(run)(TEXTS, padding=True, return_tensors="pt")
    return {**tokens, "labels": torch.tensor([mood == "sad" for mood in MOODS]).long()}


@pytest.mark.parametrize(("file", "source"), [("reviews.csv", "bert"), ("reviews.jsonl", "gpt2")])
def test_texts_are_classified_as_in_a_plain_loop(file: str, source: str, hf: Any, home: Path, tmp_path: Path) -> None:
    specification = whole_batches(f"hf:{home / file}/hf:{home / source}:targets=mood,test={home / file}")
    run = train(specification, out=tmp_path / "run")
    wanted = descend(StartingPoint(specification).model, reviews(hf, run))
    found = hf.AutoModelForSequenceClassification.from_pretrained(run)
    assert_same(found, wanted)
    assert found.config.id2label == {0: "glad", 1: "sad"}
    assert lab.evaluate(run).loss == pytest.approx(found(**reviews(hf, run)).loss.item(), rel=1e-5)
    assert not [file for file in run.iterdir() if file.name.startswith(".")]
    retimed = retime(run, profile="nominal", out=tmp_path / "retimed")
    assert_same(hf.AutoModelForSequenceClassification.from_pretrained(retimed), wanted)


def test_a_language_model_learns_each_client_s_own_texts(hf: Any, home: Path, tmp_path: Path) -> None:
    file = home / "reviews.csv"
    name = f"{file}/hf:{home / 'gpt2'}:groups=user,context=7,test={file}"
    pieces = []
    for user in (False, True):
        text = " ".join(f"{text} <end>" for row, text in enumerate(TEXTS) if (row % 3 > 0) == user)
        pieces += torch.tensor(list(map(WORDS.index, text.split()))).split(7)
    labels = torch.nn.utils.rnn.pad_sequence(pieces, batch_first=True, padding_value=-100)
    batch = {"input_ids": labels.clamp(min=0), "labels": labels}
    assert np.bincount(load_task(name).groups).tolist() == [4, 11]

    run = train(whole_batches(name), out=tmp_path / "run")
    found = hf.AutoModelForCausalLM.from_pretrained(run)
    assert_same(found, descend(hf.AutoModelForCausalLM.from_pretrained(home / "gpt2"), batch))
    assert found.lm_head.weight is found.transformer.wte.weight
    assert RunFolder(run).read_last_row()["test_loss"] == pytest.approx(found(**batch).loss.item(), rel=1e-5)
    found.load_state_dict(load_file(run / "model.safetensors"))

    for again in (whole_batches(name, pretrained=str(run)), whole_batches(name.replace(str(home / "gpt2"), str(run)))):
        assert_same(StartingPoint(again).model, found)


def test_images_are_read_when_needed(hf: Any, home: Path, tmp_path: Path) -> None:
    from PIL import Image

    rng, images = np.random.default_rng(0), []
    for number in range(12):
        images.append(Image.fromarray(rng.integers(100 + number % 2 * 150, size=(9 + number, 20, 3), dtype=np.uint8)))
        for part in ("train", "test"):
            (folder := tmp_path / "photos" / part / ("dark", "light")[number % 2]).mkdir(parents=True, exist_ok=True)
            images[-1].save(folder / f"{number}.png")
    specification = whole_batches(f"{tmp_path / 'photos'}/hf:{home / 'resnet'}", batch_size=12)
    task = load_task(specification.task, tmp_path)
    run = train(specification, task=task, out=tmp_path / "run")
    batch = {**hf.AutoImageProcessor.from_pretrained(run)(images, return_tensors="pt"), "labels": torch.arange(12) % 2}
    found = hf.AutoModelForImageClassification.from_pretrained(run)
    wanted = descend(StartingPoint(specification, task).model, batch)
    torch.testing.assert_close(found(**batch).logits, wanted(**batch).logits)
    assert found.config.id2label == {0: "dark", 1: "light"}
    adapted = Lora(rank=2).adapt(task, exact=False).model()  # its only dense layer is the head
    trained = [name for name, parameter in adapted.named_parameters() if parameter.requires_grad]
    assert trained == ["classifier.1.weight", "classifier.1.bias"]

    (tmp_path / "photos" / "train" / "light" / "5.png").write_bytes(b"damaged")
    with pytest.raises(UserError, match=r"cannot read the image \S*light/5\.png"):
        task.example(12)


def test_only_folders_decide_the_class_and_the_part_of_an_image(home: Path, tmp_path: Path) -> None:
    from PIL import Image

    names = [
        "bus/test_1.png",
        "bus/old/2.JPG",
        "bus/.hidden.png",
        *(f"train/train_{number}.png" for number in range(8)),
    ]
    for file in (tmp_path / name for name in names):
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (4, 4)).save(file)
    task = load_task(f"{tmp_path}/hf:{home / 'resnet'}")
    assert (task.classes, len(task.train), len(task.test)) == (("bus", "train"), 9, 1)
    Image.new("L", (4, 4)).save(tmp_path / "loose.png")
    with pytest.raises(UserError, match=r"loose\.png has no class"):
        load_task(f"{tmp_path}/hf:{home / 'resnet'}")


@pytest.mark.parametrize("source", ["gpt2", "bert"])
def test_lora_equals_that_of_peft_and_trains_the_head(source: str, hf: Any, home: Path, tmp_path: Path) -> None:
    import peft

    file = home / "reviews.csv"
    plain = whole_batches(f"{file}/hf:{home / source}:targets=mood,test={file}")
    specification = replace(plain, lora=Lora(rank=2, alpha=6))
    start = StartingPoint(specification).model
    adapters = {name: layer.adapter for name, layer in start.named_modules() if hasattr(layer, "adapter")}
    assert len(adapters) == {"gpt2": 4, "bert": 7}[source]
    options = {"r": 2, "lora_alpha": 6, "target_modules": list(adapters), "fan_in_fan_out": source == "gpt2"}
    wanted = peft.get_peft_model(StartingPoint(plain).model, peft.LoraConfig(task_type="SEQ_CLS", **options))
    for name, adapter in adapters.items():
        wanted.base_model.model.get_submodule(name).lora_A["default"].weight.data.copy_(adapter.a.weight)
    run = train(specification, out=tmp_path / "run")
    wanted = descend(wanted, reviews(hf, run)).merge_and_unload()
    assert_same(hf.AutoModelForSequenceClassification.from_pretrained(run), wanted)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_exact_lora_gives_the_mean_of_the_clients_models(dtype: str, hf: Any, home: Path, tmp_path: Path) -> None:
    name = f"{home / 'reviews.csv'}/hf:{home / 'gpt2'}:context=6,dtype={dtype}"
    options = {"strategy": FedAvg(), "workers": 2, "rounds": 1, "batch_size": 3, "lr": LR}
    specification = Specification(task=name, lora=Lora(rank=2, exact=True), **options)
    point, states = StartingPoint(specification), []
    start = point.model.state_dict()
    for client in range(2):
        model = deepcopy(point.model)
        for batch in point.one_pass(client):
            descend(model, batch, steps=1)
        states.append(model.state_dict())
    found = load_file(train(specification, out=tmp_path / "run") / "model.safetensors")
    for key in ("transformer.h.0.attn.c_attn.weight", "transformer.h.0.attn.c_proj.weight"):
        mean = sum(state[key] * held for state, held in zip(states, point.samples, strict=True)) / sum(point.samples)
        assert (found[key] - mean).norm() < 1e-4 * (mean - start[key]).norm()


@pytest.mark.parametrize("kind", ["CAUSAL_LM", "SEQ_CLS"])
def test_a_peft_model_sends_and_saves_its_adapters(kind: str, hf: Any, home: Path, tmp_path: Path) -> None:
    """The classifier has a head that its checkpoint lacks, so its run also has the base model."""
    import peft

    def build() -> Any:
        if kind == "CAUSAL_LM":
            base = hf.AutoModelForCausalLM.from_pretrained(home / "gpt2")
        else:
            base = hf.AutoModelForSequenceClassification.from_pretrained(home / "gpt2", num_labels=3, pad_token_id=0)
        return peft.get_peft_model(base, peft.LoraConfig(task_type=kind, r=2, fan_in_fan_out=True))

    tokens = torch.randint(1, len(WORDS), (24, 5), generator=torch.Generator().manual_seed(0))
    batch = {"input_ids": tokens, "labels": tokens if kind == "CAUSAL_LM" else torch.arange(24) % 3}
    task = Task(model=build, train=batch, test=batch)
    specification = Specification(strategy=FedAvg(), workers=2, rounds=1, batch_size=12, lr=LR)
    run = train(specification, task=task, out=tmp_path / "run")
    wanted = descend(StartingPoint(specification, task).model, batch, steps=1)
    sent = RunFolder(run).read_json("ledger.json")["nodes"][0]["bytes_sent"]
    assert sent == 4 * wanted.get_nb_trainable_parameters()[0]
    assert (run / "base").exists() == (kind == "SEQ_CLS")

    auto = peft.AutoPeftModelForCausalLM if kind == "CAUSAL_LM" else peft.AutoPeftModelForSequenceClassification
    strict = build().eval()
    strict.load_state_dict(load_file(run / "model.safetensors"))
    for found in (auto.from_pretrained(run), peft.PeftModel.from_pretrained(build().unload(), run), strict):
        torch.testing.assert_close(found(tokens).logits, wanted(tokens).logits)
    assert hf.AutoTokenizer.from_pretrained(run)("good film").input_ids == [2, 6]
    with pytest.raises(UserError, match=r"adapters of peft.*remove --lora"):
        lab.prepare(replace(specification, lora=Lora(rank=2)), task)


def test_a_run_that_fails_to_save_is_no_model_yet_and_can_go_on(
    hf: Any, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any, **__: Any) -> None:
        raise KeyboardInterrupt

    specification = whole_batches(f"{home / 'reviews.csv'}/hf:{home / 'gpt2'}:context=6", batch_size=4)
    with monkeypatch.context() as patch:
        patch.setattr(hf.GenerationConfig, "to_json_file", fail)
        with pytest.raises(KeyboardInterrupt):
            train(specification, out=tmp_path / "run")
    assert not [name for name in ("config.json", "tokenizer.json", ".pretrained") if (tmp_path / "run" / name).exists()]
    assert main(["train", "--resume", str(tmp_path / "run")]) == 0
    load: Callable[[Path], Any] = hf.AutoModelForCausalLM.from_pretrained
    assert_same(load(tmp_path / "run"), load(train(specification, out=tmp_path / "whole")))


def test_a_head_that_knows_the_classes_keeps_their_order(hf: Any, home: Path, tmp_path: Path) -> None:
    known = hf.AutoModelForSequenceClassification.from_pretrained(home / "bert", id2label={0: "SAD", 1: "GLAD"})
    known.save_pretrained(tmp_path)
    hf.AutoTokenizer.from_pretrained(home / "bert").save_pretrained(tmp_path)
    task = load_task(f"{home / 'reviews.csv'}/hf:{tmp_path}:targets=mood")
    batch = task.example(20)
    assert task.classes == ("sad", "glad")
    assert batch["labels"].tolist() == [int(2 in row or 3 in row) for row in batch["input_ids"].tolist()]
    assert torch.equal(task.model().classifier.weight, known.classifier.weight)


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("reviews.csv/hf:bert", "choose the column of the classes with targets=COLUMN, one of text, mood, user"),
        ("reviews.csv/hf:bert:targets=stars", "has no column 'stars'"),
        ("reviews.csv/hf:gpt2:context=17", "context must be a whole number from 1 to 16"),
        ("reviews.csv/hf:gpt2:width=3", "has no option 'width'"),
        ("reviews.csv/hf:resnet:inputs=text,targets=mood", "line 2: the model takes images, but there is no file"),
        ("reviews.csv/hf:./nothing", "there is no nothing/config.json"),
        ("views.csv/hf:gpt2", "there is no file or folder views.csv"),
    ],
)
def test_what_does_not_fit_is_named(name: str, words: str, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(home)
    with pytest.raises(UserError, match=words):
        load_task(name)


@pytest.mark.parametrize("model", ["bert", "gpt2", "resnet"])
def test_a_classifier_scores_new_data_as_its_run_did(model: str, home: Path, tmp_path: Path) -> None:
    from PIL import Image

    data, options = home / "reviews.csv", ",targets=mood"
    if model == "resnet":
        data, options = tmp_path / "photos", ""
        for row in range(24):
            (data / MOODS[row]).mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (9, 7), (10 * row, 60 * (row % 4), 0)).save(data / MOODS[row] / f"{row}.png")
    run = train(whole_batches(f"{data}/hf:{home / model}:test={data}{options}"), out=tmp_path / "run")
    loss = RunFolder(run).read_last_row()["test_loss"]
    assert load_model(run).predict(data).evaluation.loss == pytest.approx(loss, rel=1e-4)


def test_a_run_keeps_the_revision_of_its_model(hf: Any, home: Path, tmp_path: Path, monkeypatch: Any) -> None:
    """The cache of the hub has two commits, and its main branch moves from one to the other. LoRA freezes them."""
    cached, old, new = tmp_path / "hub" / "models--lab--gpt2", "1" * 40, "2" * 40
    for commit in (old, new):
        shutil.copytree(home / "gpt2", cached / "snapshots" / commit)
    changed = hf.GPT2LMHeadModel(hf.GPT2Config.from_pretrained(home / "gpt2"))
    changed.save_pretrained(cached / "snapshots" / new)
    (cached / "refs").mkdir()
    (cached / "refs" / "main").write_text(old)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(cached.parent))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    name = f"{home / 'reviews.csv'}/hf:lab/gpt2:targets=mood"
    specification = whole_batches(name, lora="rank=1", epochs=2)

    def stop(row: dict[str, Any]) -> None:
        if row["completed"] == 1:
            raise KeyboardInterrupt

    (whole,) = compare([specification], out=tmp_path / "study", quiet=True).runs
    with pytest.raises(KeyboardInterrupt):
        train(specification, out=tmp_path / "stopped", observer=stop)
    (cached / "refs" / "main").write_text(new)

    with pytest.raises(UserError, match="revision on the hub changed"):
        train(specification, task=load_task(name), out=tmp_path / "stopped")
    resumed = lab.resume(tmp_path / "stopped")
    torch.testing.assert_close(
        *(load_file(run / "model.safetensors") for run in (resumed, whole.folder)), atol=0, rtol=0
    )
    more = compare([specification], seeds=[0, 1], jobs=1, out=tmp_path / "study", quiet=True)
    assert [run.record["source"]["hub_revision"] for run in more.runs] == [old, old]
    assert [load_task(one).model.revision for one in (name, f"{name},revision={old}")] == [new, old]
    with pytest.raises(UserError, match="is a folder, which has no revisions"):
        load_task(f"{home / 'reviews.csv'}/hf:{home / 'gpt2'}:revision=main")


def test_hospitals_in_a_folder_of_images_are_groups(home, tmp_path):
    from PIL import Image

    for name in ("north/train/a", "north/train/b", "north/test/a", "south/train/c", "south/test/c"):
        (tmp_path / name).mkdir(parents=True)
        Image.new("RGB", (4, 4)).save(tmp_path / name / "0.png")
    task = load_task(f"{tmp_path}/hf:{home / 'resnet'}")
    assert task.groups.tolist() == (task.train.labels() == 2).tolist()
    assert task.test_groups.tolist() == (task.test.labels() == 2).tolist()
