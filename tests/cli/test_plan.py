"""``manyhands plan``: its answer as text, JSON and a page, the commands that it advises, and mistakes."""

import json
from pathlib import Path
from typing import Any

import pytest

from manyhands.cli.main import main
from manyhands.report.builders.plan import plan_sheet, read_plan
from manyhands.report.document import Sentence
from manyhands.tasks import registry
from manyhands.trainer import preparation
from shortcuts import advise_for_few_bandwidths
from this_system import words_of

TINY = {"model_type": "llama", "hidden_size": 32, "num_attention_heads": 4, "num_key_value_heads": 2}
TINY |= {"num_hidden_layers": 4, "intermediate_size": 48, "vocab_size": 70, "tie_word_embeddings": True}


@pytest.fixture(autouse=True)
def few_bandwidths(monkeypatch: pytest.MonkeyPatch) -> None:
    advise_for_few_bandwidths(monkeypatch)


def planned(capsys: pytest.CaptureFixture[str], *words: str) -> Any:
    assert main(["plan", *words, "--json"]) == 0
    return json.loads(capsys.readouterr().out)


@pytest.mark.slow
def test_the_answer(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    words = ["--model", "llama-2-7b", "--per-host", "4", "--gpu", "H200", "--tokens", "1e9", "--price", "2"]
    assert main(["plan", *words, "--out", str(tmp_path / "plan")]) == 0
    shown, content = capsys.readouterr().out, json.loads((tmp_path / "plan" / "plan.json").read_text())
    best, times = content["plans"][0], [row["seconds"] for row in content["plans"] if row["fits"]]
    assert times == sorted(times)
    assert best["tokens_per_second"] == pytest.approx(32 * 2048 / best["seconds"])
    assert best["cost"] == pytest.approx(1e9 / best["tokens_per_second"] / 3600 * 4 * 2)
    assert best["mfu"] == pytest.approx(
        best["tokens_per_second"] * (6 * 6.607e9 + 12 * 32 * 4096 * 2048) / 4 / 989e12, 1e-3
    )
    assert shown.startswith(f"Use {content['advised']['name']} on 4 GPUs")
    assert "\nDDP " in shown
    assert "H200 was not checked against measurements" in " ".join(shown.split())
    assert max(len(line) for line in shown.splitlines()[:-1] if not line.startswith("  ")) <= 80
    assert planned(capsys, *words, "--layout", best["layout"])["plans"] == [best]
    assert main(["report", str(tmp_path / "plan"), "--out", str(tmp_path / "again.html")]) == 0
    assert "Plan for llama-2-7b" in (tmp_path / "again.html").read_text(encoding="utf-8")


def test_a_layout_that_is_too_large_is_an_answer(capsys: pytest.CaptureFixture[str]) -> None:
    (plan,) = planned(capsys, "--model", "llama-3.1-8b", "--layout", "data=8")["plans"]
    assert not plan["fits"]
    assert plan["memory"] > 16 * 8e9


@pytest.mark.slow
def test_the_answer_says_what_was_planned(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    layout = "pipeline=2,chunks=2,zero=3"  # a pipeline keeps its weights, so this is ZeRO 1
    words = ["--hosts", "2", "--per-host", "2", "--slow", "1:1.5", "--layout", layout, "--out", str(tmp_path / "plan")]
    assert main(["plan", *words]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert shown.startswith("This layout, ZeRO-1×2 + PP×2, takes ")
    for part in ("PP×2 I*", "I: interleaved pipeline", "GPU 1 taking 1.5 times as long", "had faster networks"):
        assert part in shown


def test_nearly_full_memory_gets_a_warning(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert main(["plan", "--model", "llama-3.1-8b", "--layout", "zero=3", "--out", str(tmp_path / "plan")]) == 0
    content = json.loads((tmp_path / "plan" / "plan.json").read_text())
    (best,), other = content["plans"], content["with_room"]
    assert (best["tight"], other["tight"]) == (True, False)
    assert other["seconds"] > best["seconds"]
    shown = " ".join(capsys.readouterr().out.split())
    assert "may run out" in shown
    assert f"Safer: --layout {other['layout']}" in shown
    assert content["advised"] == best


@pytest.mark.slow
def test_a_search_advises_a_plan_with_room(capsys, tmp_path):
    words = "--model llama-3.2-1b --hosts 2 --per-host 4 --network 10Gbit/s --batch 256 --strategy all-reduce"
    assert main(["plan", *words.split(), "--out", str(tmp_path / "plan")]) == 0
    content, shown = (
        json.loads((tmp_path / "plan" / "plan.json").read_text()),
        " ".join(capsys.readouterr().out.split()),
    )
    fastest, advised = content["plans"][0], content["advised"]
    assert (fastest["tight"], advised["tight"]) == (True, False)
    assert advised["train"] in shown
    assert fastest["train"] not in shown
    assert f"--layout {fastest['layout']} takes" in shown
    assert ["fused" in " ".join(plan["remarks"]["accelerate"]) for plan in (fastest, advised)] == [True, False]


@pytest.mark.slow
def test_ddp_is_advised_if_it_is_about_as_fast(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    assert main(["plan", "--model", "gpt2", "--per-host", "2", "--out", str(tmp_path / "plan")]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert shown.startswith("Use DDP on 2 GPUs")
    assert "but it is less simple, and hardly faster" in shown


def test_several_small_losses_are_a_limit(capsys: pytest.CaptureFixture[str]) -> None:
    words = "--hosts 2 --per-host 4 --network 10Gbit/s --batch 256 --layout tensor=4,zero=2"
    (plan,) = planned(capsys, *words.split())["plans"]
    assert plan["seconds_by_kind"]["compute"] < 0.85 * plan["seconds"]
    assert plan["limit"] != "compute"


def test_a_model_without_a_task_says_why_it_has_no_command(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(TINY | {"head_dim": 7}))
    (plan,) = planned(capsys, "--model", str(tmp_path), "--layout", "data=8")["plans"]
    assert plan["train"] is None
    assert "plan a task, such as" in plan["why_not_train"]


@pytest.mark.slow
@pytest.mark.parametrize(("per_host", "unit"), [("1", "GPU"), ("2", "host")])
def test_the_first_sentence_says_that_fewer_gpus_are_faster(per_host, unit, capsys, tmp_path):
    words = ["--model", "gpt2", "--per-host", per_host, "--batch", "32", "--strategy", "all-reduce"]
    alone = planned(capsys, *words)["advised"]
    assert main(["plan", *words, "--hosts", "2", "--network", "100Mbit/s", "--out", str(tmp_path / "plan")]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert shown.startswith("Do not distribute")
    assert f"times as long as one {unit}." in shown
    assert alone["train"] in shown
    assert json.loads((tmp_path / "plan" / "plan.json").read_text())["fewer"][0]["seconds"] == alone["seconds"]


OWN = """import torch
from manyhands import Task

def task():
    data = torch.rand(16, 8), torch.arange(16) % 2
    optimizer = lambda model: torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    model = lambda: torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 2))
    return Task(model=model, train=data, test=data, optimizer=optimizer)
"""


@pytest.mark.slow
def test_a_task_keeps_its_own_optimizer(capsys, tmp_path):
    (tmp_path / "mine.py").write_text(OWN)
    words = ["--model", f"{tmp_path / 'mine.py'}:task", "--per-host", "2"]
    content = planned(capsys, *words)
    assert [row["name"] for row in content["plans"] if row["train"]] == ["DDP"]
    assert content["ddp"]["memory_by_kind"]["optimizer"] == 4 * 90
    for number, row in enumerate((content["ddp"], *content["fewer"])):
        assert "--optimizer" not in row["train"]
        assert main([*words_of(row["train"])[1:], "--epochs", "1", "--out", str(tmp_path / str(number))]) == 0
    assert main(["plan", *words, "--optimizer", "adamw", "--out", str(tmp_path / "plan")]) == 0
    assert "--optimizer adamw replaces the task's own optimizer" in capsys.readouterr().out


@pytest.mark.parametrize("options", ["--weights bf16", "--lora rank=8", "--lora rank=8 --weights nf4"])
def test_there_is_no_command_for_what_train_cannot_run(options, capsys):
    (plan,) = planned(capsys, "--layout", "zero=3", *options.split())["plans"]
    assert plan["train"] is None
    assert plan["why_not_train"]
    assert plan["accelerate"]


@pytest.mark.slow
@pytest.mark.parametrize(("layout", "gloo"), [("pipeline=2", True), ("tensor=2", False)])
def test_only_pipelines_go_through_gloo(layout, gloo, capsys, tmp_path):
    assert main(["plan", "--per-host", "2", "--layout", layout, "--out", str(tmp_path / "plan")]) == 0
    assert ("Gloo" in capsys.readouterr().out) == gloo


@pytest.mark.slow
def test_a_small_model_has_a_wide_range(capsys: pytest.CaptureFixture[str]) -> None:
    task = "addition/gpt:layers=2,width=32,heads=2"
    plans = planned(
        capsys, "--model", task, "--hosts", "2", "--per-host", "2", "--network", "2Gbit/s", "--strategy", "zero"
    )
    assert plans["plans"][0]["high"] > 1.4 * plans["plans"][0]["seconds"]  # it mostly waits for the processor


@pytest.mark.slow
@pytest.mark.parametrize(
    ("device", "task", "layout", "options"),
    [
        ("a100", "mnist/cnn", "data=8", ""),
        (
            "nominal",
            "addition/gpt:heads=4",
            "data=2,tensor=4,micro-batch=128,recompute=none",
            "--mesh data=2,tensor=4 --micro-batch 128",
        ),
    ],
)
def test_predict_gives_the_same_answer(
    device: str, task: str, layout: str, options: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    cluster = ["--per-host", "4", "--network", "1Gbit/s,2ms"]
    job = ["--model", task, "--gpu", device, "--hosts", "2", "--batch", "256", "--layout", layout]
    (plan,) = planned(capsys, *job, *cluster)["plans"]
    run = (
        f"--task {task} --profile {device} --workers 8 --strategy all-reduce --optimizer adamw --samples 1024 {options}"
    )
    assert main(["predict", *run.split(), *cluster, "--out", str(tmp_path / "o"), "--json"]) == 0
    (prediction,) = json.loads(capsys.readouterr().out)["predictions"]
    assert plan["seconds"] == pytest.approx(prediction["step_seconds"]["value"], rel=0.05)
    assert plan["bytes_sent"] == pytest.approx(prediction["bytes_per_step"], rel=1e-3)


@pytest.mark.slow
def test_predict_gives_the_same_answer_for_diloco(capsys, tmp_path):
    """The data end within the first period, and TCP's window limits the link."""
    shared = ["--per-host", "2", "--network", "1Gbit/s,50ms", "--strategy", "diloco:period=20,compression=bf16"]
    job = "--model mnist/cnn --hosts 2 --batch 128 --layout data=4"
    (plan,) = planned(capsys, *job.split(), *shared)["methods"]
    run = "--task mnist/cnn --profile a100 --workers 4 --samples 384"
    assert main(["predict", *run.split(), *shared, "--out", str(tmp_path / "o"), "--json"]) == 0
    content = json.loads(capsys.readouterr().out)
    (prediction,), (warning,) = content["predictions"], content["warnings"]
    assert plan["seconds"] == pytest.approx(prediction["step_seconds"]["value"], rel=0.05)
    assert prediction["steps_per_epoch"] == 3
    assert "TCP's window limits this link to 420Mbit/s" in warning


@pytest.mark.slow
def test_the_choice_of_auto_gets_a_verdict_a_command_and_a_line_in_the_chart(capsys, tmp_path):
    words = "--model gpt2 --gpu rtx4090 --hosts 2 --per-host 2 --network 300Mbit/s --batch 512"
    assert main(["plan", *words.split(), "--out", str(tmp_path / "plan")]) == 0
    shown, content = (
        " ".join(capsys.readouterr().out.split()),
        json.loads((tmp_path / "plan" / "plan.json").read_text()),
    )
    alone, local = content["ways"]["alone"], content["ways"]["local"]
    assert shown.startswith("Try streaming SGD on 2 hosts: at 300 Mbit/s")
    assert f"faster unless it needs {alone['seconds'] / local['seconds']:.1f} times the steps" in shown
    assert 'distribute(model, optimizer, strategy="auto", intervals=500, ranks_per_worker=2)' in shown
    winners = content["advice"]["by_bandwidth"]["winners"]
    assert (winners[0], winners[-1]) == ("one host", "DDP on 4 GPUs")


@pytest.mark.slow
def test_the_network_between_sites_decides(capsys):
    content = planned(
        capsys,
        *[
            "--model",
            "gpt2",
            "--hosts",
            "4",
            "--per-host",
            "1",
            "--sites",
            "2",
            "--uplink",
            "10Mbit/s",
            "--strategy",
            "zero",
        ],
    )
    assert content["advice"]["sentence"].startswith("Do not distribute beyond one site: at 10")
    assert content["ways"]["alone"]["cluster"]["hosts"] == 2


def test_a_plan_of_an_earlier_release_has_its_answer_and_its_chart(capsys, tmp_path):
    content = planned(capsys, *["--model", "gpt2", "--hosts", "2", "--per-host", "1", "--layout", "data=2"])
    del content["advice"]
    content["by_bandwidth"] = [
        {"bits_per_second": rate, "own": rate == 10**11, "name": "DDP", "layout": "data=2", "best": seconds}
        for rate, seconds in ((10**9, 2.5), (10**11, 0.125))
    ]
    (tmp_path / "plan.json").write_text(json.dumps(content))
    sheet = plan_sheet(read_plan(tmp_path))
    assert next(sheet.find(Sentence)).text.startswith("Use DDP: ")
    (figure,) = sheet.figures
    assert all(seconds in str(figure.chart.rows) for seconds in ("2.5", "125"))


@pytest.mark.slow
def test_train_accepts_what_plan_advises(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (registry, preparation):
        monkeypatch.setattr(module, "load_task", lambda name, *_, **__: registry.outline_task(name))  # no download
    (tmp_path / "config.json").write_text(json.dumps(TINY))
    words = ["--model", str(tmp_path), "--hosts", "2", "--per-host", "2", "--context", "8", "--batch", "8"]
    content = planned(capsys, *words)
    more = ["data=2,pipeline=2,chunks=2,outer=data", "pipeline=2,zero=1,outer=data", "tensor=2,zero=3,recompute=full"]
    asked = [planned(capsys, *words, "--layout", f"{one},micro-batch=1")["plans"][0] for one in more]
    adapted = ["--model", content["model"]["task"], "--per-host", "2", "--batch", "8", "--lora", "rank=2"]
    for gpu, layout in (("t4", "zero=3"), ("a100", "pipeline=2,precision=tf32")):
        asked += planned(capsys, *adapted, "--gpu", gpu, "--layout", layout)["plans"]
    assert len(content["methods"]) == 3
    for number, command in enumerate(row["train"] for row in (content["plans"][0], *content["methods"][:2], *asked)):
        short = ["--samples", "8", "--test-samples", "2", "--epochs", "1", "--out", str(tmp_path / str(number))]
        assert main([*words_of(command)[1:], *short, "--quiet"]) == 0, command


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--gpu b200", "unknown GPU 'b200': choose from a100, a100-40gb, h100"),
        ("--model llama-9", "unknown model 'llama-9': choose from gpt2"),
        ("--batch 100", "--batch 100 cannot be divided among 8 GPUs: use 96 or 104, or fewer copies of the"),
        ("--batch 64 --layout micro-batch=3", "with micro-batches of 3: use a multiple of 24"),
        ("--layout data=4", "needs data × tensor × pipeline = 4 GPUs, but there are 8"),
        ("--layout tensor=3", "tensor × pipeline in --layout is 3, which does not divide the 8 GPUs"),
        ("--slow 3", "error: --slow takes RANK:FACTOR"),
        ("--layout zero=4", "zero in --layout must be"),
        ("--layout tensor=0", "tensor in --layout must be at least 1"),
        ("--layout dp=8", "--layout cannot read 'dp=8'"),
        ("--model gpt2 --layout tensor=8", "12 heads cannot be divided among 8 GPUs"),
        ("--model llama-2-13b --gpu t4 --per-host 4", "Otherwise use --hosts 4 or --gpu a100"),
        ("--model llama-3.1-8b --gpu rtx4090 --per-host 1", "add --lora rank=16 (17.9 GB) or --lora rank=16 --weights"),
        ("--model llama-3.1-8b --gpu t4 --per-host 1 --lora rank=8", "add --weights nf4 ("),
        ("--weights nf4", "cannot be trained: add --lora"),
        ("--lora rank=8,layers=query", "no dense layer called 'query': choose from *q_proj"),
        ("--gpu v100 --layout precision=tf32", "v100 has no TF32"),
        ("--weights bf16 --layout precision=fp32", "remove precision=fp32"),
        ("--optimizer torch", "llama-3.2-1b has none"),
        ("--memory 1GB", "or a larger --memory"),
        ("--hosts 3 --sites 2 --uplink 1G", "--hosts 3 cannot be divided equally among --sites 2"),
        ("--slow 8:2", "--slow names worker 8, but the workers are 0 … 7"),
        ("--network 1Gbit/s,50ms,window=0B", "unknown network"),
        ("--model addition/llama:layers=501", "500 blocks"),
        ("--steps 5 --tokens 1e9", "use one of them"),
        ("--price 2", "--price needs the length of the training"),
    ],
)
def test_mistakes_end_in_one_line(words: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["plan", *words.split(), "--json"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
