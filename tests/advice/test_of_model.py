"""``advise --model``: it agrees with ``plan`` and with itself, and its lines run what it has priced."""

import json
from pathlib import Path
from typing import Any

import pytest

from documents import facts, lines_to_copy
from manyhands import UserError, advise
from manyhands.cli.main import main
from manyhands.report.builders.advice import advice_sheet
from manyhands.report.builders.plan import plan_sheet
from manyhands.report.views import advice_text
from manyhands.strategies import parse_strategy
from manyhands.trainer.options.traits import traits_of
from shortcuts import advise_for_few_bandwidths

pytestmark = pytest.mark.slow
GPT2: dict[str, Any] = {"model": "gpt2", "gpu": "rtx4090", "hosts": 2, "per_host": 1, "batch": 32}


@pytest.fixture(autouse=True)
def few_bandwidths(monkeypatch: pytest.MonkeyPatch) -> None:
    """The manual's page on advice shows what the whole chart gives."""
    advise_for_few_bandwidths(monkeypatch)


@pytest.mark.parametrize(
    "question",
    [
        "--model gpt2 --gpu rtx4090 --hosts 2 --per-host 2 --network 300Mbit/s --batch 64 --tokens 1e9",
        "--model gpt2 --gpu rtx4090 --hosts 2 --per-host 1 --network 1G --strategy all-reduce",
        "--model gpt2 --gpu rtx3090,rtx3060 --per-host 1 --network 100Gbit/s --strategy local-sgd:period=5",
        "--model llama-3.2-1b --gpu a100 --hosts 1 --per-host 4 --network 1G --kernels eager --steps 300",
        "--model llama-2-7b --gpu a100-40gb --hosts 4 --per-host 1 --network 10G",
        "--model llama-3.1-70b --gpu rtx3090 --hosts 1 --per-host 2 --network 1G --lora rank=16 --weights nf4",
        "--model gpt2 --gpu t4 --hosts 1 --per-host 1 --network 1G",
    ],
)
def test_plan_gives_the_same_layouts_times_and_commands(
    question: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    answers = []
    for command in ("advise", "plan"):
        assert main([command, *question.split(), "--json", "--out", str(tmp_path / command)]) == 0
        answers.append(json.loads(capsys.readouterr().out))
    advice, plan = answers
    for key in ("sentence", "details", "ways", "recommendation", "by_bandwidth"):
        assert plan["advice"][key] == advice[key]
    assert plan["ways"]["best"] == advice["recommendation"]["kind"]
    for way in advice["ways"]:
        row = plan["ways"][way["kind"]]
        assert (row["layout"], row["memory"]) == (way["layout"], way["memory"])
        assert row["seconds"] == way["step_seconds"]["value"]
    lines = lines_to_copy(advice_sheet(advice, trusted=True))
    assert lines
    assert lines == lines_to_copy(plan_sheet(plan, trusted=True)) == lines_to_copy(plan_sheet(plan))


def test_the_chart_has_the_answer_for_a_slower_link(tmp_path: Path) -> None:
    chart = advise(**GPT2, network="10Gbit/s", out=tmp_path / "fast", quiet=True).content["by_bandwidth"]
    ways = advise(**GPT2, network="200Mbit/s,50us", out=tmp_path / "slow", quiet=True).ways
    place = chart["bandwidths"].index(2e8)
    assert ways[chart["choices"][place]]["chosen"]
    seconds = ways[2]["step_seconds"]["value"] * ways[2]["extra_steps"]["value"]
    assert chart["settings"][2]["seconds"][place] == pytest.approx(seconds)


def test_the_period_divides_the_intervals(tmp_path: Path) -> None:
    local = advise(**GPT2, steps=5000, intervals=(90, 180), optimizer="sgd", out=tmp_path / "long", quiet=True).ways[2]
    assert 90 % traits_of(parse_strategy(local["strategy"])).cycle(2) == 0
    assert 'strategy="auto", steps=5000, intervals=90' in local["distribute"]
    assert "eden" in advise(**GPT2, steps=3, out=tmp_path / "short", quiet=True).ways[2]["strategy"]


def test_compressed_gradients_are_advised_with_launch_alone(tmp_path: Path) -> None:
    advice = advise(model="gpt2", gpu="rtx-3060", hosts=2, network="6Gbit/s", steps=10_000, out=tmp_path, quiet=True)
    text = advice_text(advice.content)
    assert "-bit compression on 2 hosts" in text
    assert "manyhands launch --hosts 2 --strategy auto SCRIPT.py" in text
    assert "distribute(" not in text  # it would gain nothing more


@pytest.mark.parametrize(("per_host", "argument"), [(1, "offload=True"), (4, "shard=True")])
def test_a_large_model_gets_what_makes_it_fit(per_host: int, argument: str, tmp_path: Path) -> None:
    advice = advise(
        model="llama-3.1-8b",
        weights="bf16",
        hosts=2,
        per_host=per_host,
        network="200Mbit/s",
        batch=256,
        steps=20_000,
        out=tmp_path,
        quiet=True,
    )
    assert f'strategy="auto", {argument}' in str(advice)
    assert "compile" not in str(advice)
    assert "Times are predicted for" in str(advice)
    assert "total batch of 256 samples" in " ".join(str(advice).split())
    assert len(str(advice).splitlines()) < 20
    assert lines_to_copy(advice_sheet(advice.content)) == lines_to_copy(advice_sheet(advice.content, trusted=True))


@pytest.mark.parametrize(
    "orders", [[{"slow": ["0:2.7"]}, {"slow": ["1:2.7"]}], [{"gpu": "rtx3060,RTX 3090"}, {"gpu": "3090, 3060"}]]
)
def test_unlike_hosts_are_balanced_in_either_order(orders: list[dict[str, Any]], tmp_path: Path) -> None:
    job = GPT2 | {"network": "100Gbit/s", "strategy": "local-sgd:period=5", "kernels": "eager"}
    first, second = (advise(**job | order, out=tmp_path, quiet=True) for order in orders)
    assert first.sentence == second.sentence
    assert first.ways[1]["weights"] == second.ways[1]["weights"][::-1] == [8, 24]
    assert 1.2 < first.ways[1]["speedup"]["value"] < 32 / 24
    assert "weight=8 and weight=24" in " ".join(str(first).split())


def test_a_model_may_fit_only_the_slower_gpu(tmp_path: Path) -> None:
    advice = advise(model="llama-3.1-8b", lora="rank=16", gpu="rtx4060-ti,rtx3090,rtx5080", out=tmp_path, quiet=True)
    assert advice.sentence == "Do not distribute: the model fits only on the rtx3090."


def test_adapters_of_a_huge_model_get_settings_and_a_warning(tmp_path: Path) -> None:
    advice = advise(
        model="llama-3.1-70b",
        lora="rank=16",
        weights="nf4",
        gpu="rtx3090",
        hosts=1,
        per_host=2,
        out=tmp_path,
        quiet=True,
    )
    for words in ("may run out", 'device_map="auto"', "gradient_accumulation_steps=16"):
        assert words in str(advice)
    assert "rank=16" in facts(advice_sheet(advice.content))["trained"]


def test_a_divided_model_gets_the_settings_of_its_layout(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    exact = advise(model="llama-3.1-8b", weights="bf16", hosts=2, steps=3, out=tmp_path, quiet=True).ways[1]
    job = "--model llama-3.1-8b --weights bf16 --hosts 2 --per-host 1 --network 1G"
    assert main(["plan", *job.split(), "--layout", exact["layout"], "--json"]) == 0
    plan = json.loads(capsys.readouterr().out)["advised"]
    assert "pipeline_parallel_degree 2" in exact["torchtitan"] == plan["torchtitan"]
    assert plan["seconds"] == pytest.approx(exact["step_seconds"]["value"])


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"gpu": "m4-max"}, "advise --run FOLDER"),
        ({"gpu": "rtx3090,rtx3060,t4"}, "name one for each host"),
        ({"gpu": "rtx3090,rtx3060", "slow": ["0:2"]}, "use one of them"),
    ],
)
def test_wrong_gpus(options: dict[str, Any], words: str, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=words):
        advise(**GPT2 | options, out=tmp_path)
