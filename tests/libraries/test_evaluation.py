"""A run reports what the user's own test loop finds for the saved model."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, default_collate

from manyhands import RunView, Task
from manyhands.tasks.partition import Dirichlet
from own_loop import specify, trained

torchvision, timm, transformers = map(pytest.importorskip, ("torchvision", "timm", "transformers"))
v2 = pytest.importorskip("torchvision.transforms.v2")

IMAGES, CLASSES = torch.rand(40, 3, 16, 16, generator=torch.Generator().manual_seed(0)), torch.arange(40) % 4
ITEMS = list(zip(IMAGES, CLASSES.tolist(), strict=True))


def result(task, folder, way, **options):
    """The last row, and the saved model."""
    model = task.model().eval().requires_grad_(False)
    model.load_state_dict(trained(specify(way, **options), task, folder))
    return RunView.read(folder).history[-1], model


def vit():
    return timm.models.VisionTransformer(16, 8, num_classes=4, embed_dim=8, depth=1, num_heads=2, drop_rate=0.1)


def assert_classifies_as_reported(row, model):
    logits = model(IMAGES)
    assert row["test_loss"] == pytest.approx(F.cross_entropy(logits, CLASSES).item())
    assert row["test_accuracy"] == pytest.approx((logits.argmax(1) == CLASSES).float().mean().item())


def test_cutmix_in_the_training_loader(tmp_path):
    train = DataLoader(ITEMS, 8, collate_fn=lambda items: v2.CutMix(num_classes=4)(*default_collate(items)))
    task = Task(model=vit, train=train, test=DataLoader(ITEMS, 7), loss=nn.CrossEntropyLoss())
    assert_classifies_as_reported(*result(task, tmp_path, "fedavg", partition=Dirichlet(alpha=1)))


def test_the_mixup_of_timm_in_the_step(tmp_path):
    from timm.data import Mixup
    from timm.loss import SoftTargetCrossEntropy

    def step(model, batch):
        images, shares = Mixup(num_classes=4)(*batch)
        return SoftTargetCrossEntropy()(model(images), shares)

    def test_step(model, batch):
        return F.cross_entropy(model(batch[0]), batch[1])

    task = Task(model=vit, train=ITEMS[:32], test=DataLoader(ITEMS, 7), step=step, test_step=test_step)
    assert_classifies_as_reported(*result(task, tmp_path, "all-reduce"))


def detector():
    detection = torchvision.models.detection
    backbone = nn.Conv2d(3, 8, 4, stride=4)
    backbone.out_channels = 8
    anchors = detection.anchor_utils.AnchorGenerator(((8,),), ((1.0,),))
    return detection.RetinaNet(backbone, 2, min_size=16, max_size=16, anchor_generator=anchors, score_thresh=0)


@pytest.mark.parametrize("way", ["all-reduce", "fedavg"])
def test_a_detector_with_mean_average_precision(way, tmp_path):
    pytest.importorskip("pycocotools")
    from torchmetrics.detection import MeanAveragePrecision

    boxes = torch.tensor([[0.0, 0, 8, 9], [7, 8, 16, 16]])
    objects = [{"boxes": boxes[: row % 3], "labels": torch.arange(row % 3)} for row in range(8)]
    scenes = DataLoader(
        list(zip(IMAGES[:8], objects, strict=True)), 3, collate_fn=lambda items: tuple(zip(*items, strict=True))
    )
    task = Task(
        model=detector,
        train=scenes,
        test=scenes,
        step=lambda model, batch: sum(model(*batch).values()),
        test_step=lambda model, batch: {"outputs": model(batch[0]), "targets": batch[1]},
        metrics={"map": MeanAveragePrecision(), "map_50": MeanAveragePrecision()},
    )
    row, model = result(task, tmp_path, way, batch_size=3)
    wanted = MeanAveragePrecision()(model(list(IMAGES[:8])), objects)
    assert 0 < wanted["map"] < wanted["map_50"]
    assert [row["test_map"], row["test_map_50"]] == pytest.approx([wanted["map"].item(), wanted["map_50"].item()])


COLLATORS = {
    "DataCollatorWithPadding": ("SequenceClassification", lambda words: {"label": words[0] % 2}),
    "DataCollatorForTokenClassification": ("TokenClassification", lambda words: {"labels": [one % 2 for one in words]}),
    "DataCollatorForSeq2Seq": ("CausalLM", lambda words: {"labels": [-100, *words[1:]]}),
    "DataCollatorForLanguageModeling": ("CausalLM", lambda words: {}),
}
"""the kind of model for each, and the targets of a text"""


@pytest.mark.parametrize("name", COLLATORS)
def test_the_collators_of_transformers(name, tmp_path):
    from tokenizers import Tokenizer, models

    kind, targets = COLLATORS[name]
    words = Tokenizer(models.WordLevel({str(number): number for number in range(12)}, "1"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0")
    collator = getattr(transformers, name)(tokenizer, **({"mlm": False} if "Language" in name else {}))
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=12, pad_token_id=0, **sizes)
    texts = [[1 + (row + place**2) % 11 for place in range(2 + 5 * row % 9)] for row in range(16)]
    items = [{"input_ids": text} | targets(text) for text in texts]
    train, test = (DataLoader(items, size, collate_fn=collator) for size in (8, 3))
    task = Task(model=lambda: getattr(transformers, f"LlamaFor{kind}")(config), train=train, test=test)
    row, model = result(task, tmp_path, "fedavg", lr=0.5)
    assert row["test_loss"] == pytest.approx(model(**collator(items)).loss.item(), rel=1e-5)
