"""Training with the real objects of timm, torchvision and transformers."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from manyhands import RunView, StartingPoint, Task, train
from own_loop import DATA, X, Y, assert_same, mlp, own_loop, sgd, specify, stop_after, trained

timm, torchvision = pytest.importorskip("timm"), pytest.importorskip("torchvision")
optim, schedulers = pytest.importorskip("timm.optim"), pytest.importorskip("timm.scheduler")
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["adan", "lamb", "lookahead_adamw", "madgrad", "adafactor", "novograd", "mars"])
def test_an_optimizer_of_timm_also_after_a_stop(name, tmp_path):
    task = Task(model=mlp, optimizer=lambda model: optim.create_optimizer_v2(model, name, 0.01, 0.1), **DATA)
    specification = specify("all-reduce", batch_size=3)
    with pytest.raises(KeyboardInterrupt):
        train(specification, task=task, out=tmp_path, observer=stop_after(2))
    assert_same(trained(specification, task, tmp_path), own_loop(specification, task, mlp, optimizer=task.optimizer))


@pytest.mark.parametrize(
    "options",
    [
        {"sched": "cosine"},
        {"sched": "poly", "step_on_epochs": False, "updates_per_epoch": 6},
        {"sched": "plateau", "patience_epochs": 0, "plateau_mode": "min"},
    ],
)
def test_a_scheduler_of_timm(options, tmp_path):
    def make(optimizer):
        return schedulers.create_scheduler_v2(optimizer, num_epochs=5, warmup_epochs=1, **options)

    task = Task(model=mlp, optimizer=sgd, scheduler=make, validation=(X[:48], (Y[:48] + 1) % 3), **DATA)
    point = StartingPoint(specify(epochs=5), task)
    scheduler, _ = make(optimizer := sgd(point.model))
    for epoch in range(5):
        for step in range(6):
            inputs, targets = point.batch(0)
            optimizer.zero_grad()
            F.cross_entropy(point.model(inputs), targets).backward()
            optimizer.step()
            scheduler.step_update(6 * epoch + step + 1)
        scheduler.step(epoch + 1, F.cross_entropy(point.model(X[:48]), (Y[:48] + 1) % 3).item())
    assert optimizer.param_groups[0]["lr"] < 0.01
    assert_same(trained(specify(epochs=5), task, tmp_path), point.model.state_dict())


def images(count):
    pixels = torch.rand(count, 3, 8, 8, generator=torch.Generator().manual_seed(count))
    return TensorDataset(pixels, torch.arange(count) % 3)


def test_a_resnet_with_a_frozen_stage_and_last_batches_of_one_image(tmp_path):
    def resnet():
        kind = torchvision.models.resnet
        model = kind.ResNet(kind.Bottleneck, [1] * 4, num_classes=3, width_per_group=2)
        model.layer1.requires_grad_(False).eval()
        return model

    task = Task(model=resnet, train=[DataLoader(images(size), 8, drop_last=True) for size in (9, 17)], test=images(4))
    saved = trained(specify("fedavg", epochs=1, lr=0.001), task, tmp_path)
    assert RunView.read(tmp_path).history[-1]["samples"] == 24
    assert [bool(saved[f"layer{stage}.0.bn1.running_mean"].any()) for stage in (1, 2)] == [False, True]


def test_the_synchronised_norm_of_timm_keeps_its_activation(tmp_path):
    def plain():
        return nn.Sequential(nn.Conv2d(3, 4, 7), timm.layers.BatchNormAct2d(4), nn.Flatten(), nn.Linear(16, 3))

    data = {"train": images(16), "test": images(4)}
    synced = Task(model=lambda: timm.layers.convert_sync_batchnorm(plain()), **data)
    wanted = trained(specify(batch_size=16), Task(model=plain, **data), tmp_path / "one")
    assert_same(trained(specify("all-reduce"), synced, tmp_path / "two"), wanted)


def test_a_padding_collator_and_a_global_mean(tmp_path):
    transformers, tokenizers = pytest.importorskip("transformers"), pytest.importorskip("tokenizers")
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(word): word for word in range(16)}, "0"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0")
    collate = transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=16, **sizes))
    texts = [{"input_ids": list(range(1, end))} for end in (3, 4, 5, 16)]
    task = Task(model=model, train=texts, test=texts, collate=collate)
    found = trained(specify("all-reduce", batch_size=2, epochs=1, loss_mean="global"), task, tmp_path)
    (loss := model(**collate(texts)).loss).backward()
    sgd(model).step()
    assert_same(found, model.state_dict())
    assert RunView.read(tmp_path).history[-1]["train_loss"] == pytest.approx(loss.item())
