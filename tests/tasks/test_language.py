"""Texts as tasks: their samples, models and losses, and the text that a run writes."""

import math
import re
import unicodedata
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from briefed import without_summary
from manyhands import RunView, Specification, load_task, train
from manyhands.cli.main import main
from manyhands.optim.optimizers import AdamW
from manyhands.plugins.zoo.datasets.catalogue import TEXTS
from manyhands.plugins.zoo.datasets.registry import data_folder
from manyhands.plugins.zoo.models import TEXT, build
from manyhands.plugins.zoo.models.text import all_right, continue_text
from manyhands.strategies import AllReduce
from manyhands.tasks.next_token import next_character
from manyhands.tasks.registry import outline_task
from manyhands.trainer.stored.stored_task import load_as_stored
from manyhands.utils.errors import UserError
from manyhands.utils.measures import ACCURACY, LOSS

SMALL = "addition/gpt:layers=1,width=16"


def written(codes: torch.Tensor) -> str:
    return "".join("." if code < 0 else TEXTS["addition"].classes[code] for code in codes.tolist())


@pytest.mark.slow
def test_sums_are_right_and_only_their_digits_are_targets() -> None:
    task = load_task(SMALL)
    assert (len(task.train), len(task.test), task.metrics[0].name) == (9000, 1000, "accuracy")
    seen = set()
    for part in (task.train, task.test):
        for inputs, targets in zip(part.inputs, part.targets, strict=True):
            text, answer = written(inputs), written(targets)
            assert answer.startswith(".....")
            assert int(text[:2]) + int(text[3:5]) == int(answer[5:][::-1])
            assert text[6:] == answer[5:7]
            seen.add(text[:5])
    assert len(seen) == 10_000  # no sum is both trained and tested


@pytest.mark.parametrize("name", TEXT)
def test_a_model_sees_only_earlier_characters(name: str) -> None:
    torch.manual_seed(0)
    model = build(name, (16,), 9, layers=2, width=16).eval()
    text = torch.randint(9, (3, 16))
    other = text.clone()
    other[:, 10] = (other[:, 10] + 1) % 9
    before, after = model(text), model(other)
    assert before.shape == (3, 16, 9)
    assert torch.allclose(before[:, :10], after[:, :10], atol=1e-6)
    assert not torch.allclose(before[:, 10], after[:, 10], atol=1e-3)


def test_the_small_setting_of_nanogpt_has_0_8_million_parameters() -> None:
    module = outline_task("shakespeare/gpt").model()
    assert sum(parameter.numel() for parameter in module.parameters()) == 812_416
    assert len(module) == 11  # an embedding, 4 layers of two blocks, a norm and a dense layer


def test_places_that_do_not_count_change_no_loss() -> None:
    targets = torch.tensor([[-1, -1, 1, 2], [-1, 0, 0, 0]])
    uniform = torch.zeros(2, 4, 5)
    assert next_character(uniform, targets).tolist() == pytest.approx([math.log(5)] * 2)
    sure = torch.nn.functional.one_hot(targets.clamp(0), 5) * 50.0
    assert next_character(sure, targets).abs().max() < 1e-6
    assert all_right(sure, targets).tolist() == [1, 1]
    sure[1, 3] = torch.tensor([0.0, 9, 0, 0, 0])
    assert all_right(sure, targets).tolist() == [1, 0]


def test_the_likeliest_text_is_what_the_model_expects() -> None:
    class Counting(torch.nn.Module):
        def forward(self, text: torch.Tensor) -> torch.Tensor:
            return torch.nn.functional.one_hot((text + 1) % 5, 5) * 50.0

    start = torch.tensor([3])
    assert continue_text(Counting(), start, 4, 2, 0.0, 0).tolist() == [3, 4, 0, 1, 2]
    for temperature in (1.0, 1e-300):
        assert continue_text(Counting(), start, 4, 2, temperature, 0).tolist() == [3, 4, 0, 1, 2]


@pytest.mark.slow
def test_a_run_writes_text(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    specification = Specification(
        task=SMALL, strategy=AllReduce(), workers=2, epochs=1, samples=640, test_samples=100, optimizer=AdamW(), lr=0.01
    )
    run = RunView.read(train(specification, out=tmp_path / "run"))
    assert run.history[-1]["test_loss"] < run.history[0]["test_loss"]
    assert run.headline == ACCURACY
    assert not run.problems
    command = ["generate", str(run.folder), "--prompt"]
    assert main([*command, "12+34=", "--temperature", "0"]) == 0
    text = capsys.readouterr()
    assert re.fullmatch(r"12\+34=...\n", text.out, re.DOTALL)
    assert without_summary(text.err) == "Read the sum from right to left: its last digit comes first.\n"
    for prompt, message in {
        "a": "--prompt has 'a', but addition has no such character",
        "2+3=": "use a --prompt such as",
    }.items():
        assert main([*command, prompt]) == 2
        assert message in capsys.readouterr().err
    save_file({"0.weight": torch.zeros(3)}, run.folder / "model.safetensors")
    assert main([*command, "12+34="]) == 2
    assert "does not fit addition/gpt" in capsys.readouterr().err


@pytest.mark.slow
def test_only_texts_can_be_continued(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = train(Specification(task="mnist-mini/logistic", samples=64, epochs=1, workers=2), out=tmp_path / "run")
    assert main(["generate", str(run)]) == 2
    assert (
        "is a run of mnist-mini/logistic, not of a language model: use one of shakespeare, addition"
        in capsys.readouterr().err
    )


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("shakespeare/lenet5", "or one of shakespeare, addition with one of gpt, lstm, llama"),
        ("mnist/gpt", "unknown task 'mnist/gpt'"),
        ("addition/gpt:heads=3", "width 128 cannot be divided among 3 heads"),
        ("addition/gpt:layers=many", "layers must be a whole number"),
        ("addition/lstm:heads=2", "'lstm' has no option 'heads'; it takes layers, width"),
    ],
)
def test_what_is_no_language_model(name: str, message: str) -> None:
    with pytest.raises(UserError, match=message):
        load_task(name)


@pytest.mark.real_data("shakespeare")
def test_windows_of_the_plays() -> None:
    task = load_task("shakespeare/gpt")
    letters = TEXTS["shakespeare"].classes
    text = (data_folder(None) / "tiny-shakespeare/input.txt").read_text(encoding="utf-8")
    assert task.groups is not None
    roles = list(re.finditer(r"\n*(.+):\n(?:.+\n)*", text))  # each paragraph is a speech
    assert (len(roles), len({role[1] for role in roles})) == (7222, 309)
    places, names = [], {}
    for inputs, targets, group in zip(task.train.inputs[:300], task.train.targets, task.groups.tolist(), strict=False):
        piece = "".join(letters[code] for code in (*inputs.tolist(), targets[-1]))
        assert (inputs[1:] == targets[:-1]).all()
        places.append(text.index(piece))
        assert places[-1] % 64 == 0
        speaker = [role[1] for role in roles if role.start(1) <= places[-1]][-1]
        assert names.setdefault(group, speaker) == speaker
    assert 0.4 < sum(places) / len(places) / (0.9 * len(text)) < 0.6  # the first samples are from all plays
    assert task.metrics[0] == LOSS
    assert len(task.groups) == len(task.train) == 15_685
    assert len(set(task.groups.tolist())) == 269  # the others begin no training sample


@pytest.mark.slow
def test_a_stored_run_keeps_its_characters(tmp_path: Path) -> None:
    text = "Zoë née Müller\n" * 100
    for form in ("NFC", "NFD"):
        (tmp_path / f"{form}.txt").write_text(unicodedata.normalize(form, text), encoding="utf-8")
    specification = Specification(task=(name := f"{tmp_path / 'NFD.txt'}/lstm"))
    record = {"specification": specification.to_json(), "earlier_rules": ["accents"]}
    today, stored = load_task(name), load_as_stored(record, specification, None)
    assert stored
    assert stored.name == name
    assert today.train.digest == load_task(f"{tmp_path / 'NFC.txt'}/lstm").train.digest != stored.train.digest
