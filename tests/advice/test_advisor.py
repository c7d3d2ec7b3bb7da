"""``advise --budget`` from the question to the lines that it prints. The clocks here count instead of measuring."""

import json
import shutil
import subprocess
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim.lr_scheduler import OneCycleLR, StepLR

import forked
from documents import lines_to_copy
from emulated_gpu import emulated_gpu
from manyhands import Advice, RunView, Specification, Task, advise, lab, load_task, write_report
from manyhands.advice.folder import AdviceFolder
from manyhands.advice.searching.budget import Budget, OutOfTime
from manyhands.advice.searching.finalists import Finalists
from manyhands.advice.searching.question import Device, Question
from manyhands.advice.searching.search import Candidate
from manyhands.advice.searching.throughput import ThroughputModel
from manyhands.advice.searching.trials import Trial, TrialOutcome, Trials
from manyhands.advice.step import MeasuredStep
from manyhands.cli.main import main
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.report.builders.advice import advice_sheet
from manyhands.report.document import Table
from manyhands.report.live.index import Index
from manyhands.runs.corrections import CORRECTIONS, Correction
from manyhands.runs.folder import RunFolder
from manyhands.runs.targets import seconds_to_target
from manyhands.studies.bench.timed_steps import TimedSteps
from manyhands.trainer.options.networks import parse_network
from manyhands.trainer.trainer import Trainer
from manyhands.utils.errors import UserError
from this_system import words_of

pytestmark = pytest.mark.usefixtures("early")

MINE = """
import torch
from manyhands import Task

x = torch.randn(420, 30, generator=torch.Generator().manual_seed(0))
y = (x.sum(1) > 0).long()
task = Task(
    model=lambda: torch.nn.Linear(30, 2),
    train=(x[:400], y[:400]),
    test=(x[400:], y[400:]),
    optimizer=lambda model: torch.optim.Adam(model.parameters(), lr=0.03),
)
"""
SMALL: dict[str, Any] = {"workers": 4, "strategy": "local-sgd:period=4", "batch_size": 4, "epochs": 2}
SMALL |= {"profile": "nominal", "network": "10G", "steps": 10**6, "quiet": True}
NOMINAL = Device(name="nominal", profile=DeviceProfile.load("nominal"))


def runs_in(out: Path) -> list[Path]:
    return [*out.glob("study/*/run.json"), *out.glob("study/tuning/*/run.json")]


def for_runs(number: int, out: Path) -> dict[str, Any]:
    """The options with which each new run takes a second."""
    return {"budget": Budget(number, lambda: len(runs_in(out))), "out": out}


@pytest.fixture(scope="module")
def mine(tmp_path_factory: pytest.TempPathFactory) -> str:
    file = tmp_path_factory.mktemp("task") / "mine.py"
    file.write_text(MINE)
    return f"{file}:task"


@pytest.fixture(scope="module")
def advice(mine: str, tmp_path_factory: pytest.TempPathFactory) -> Advice:
    return advise(mine, **SMALL, **for_runs(24, tmp_path_factory.mktemp("advice")))


def question(name: str, network: str = "1Mbit/s") -> Question:
    base = Specification(task=name, epochs=8)
    return Question(task=load_task(name), base=base, network=parse_network(network), workers=(2,), batch_sizes=(4,))


@pytest.mark.slow
def test_the_command_gives_the_promised_time_with_the_tasks_optimizer(advice: Advice, tmp_path: Path) -> None:
    chosen = advice.recommendation
    assert chosen
    assert chosen["workers"] == 4
    assert advice.sentence.startswith("Use ")
    assert chosen["bandwidths"]["low"] < 1e10 <= chosen["bandwidths"]["high"]
    assert len(runs_in(advice.folder)) <= 24
    assert {json.loads(run.read_text())["specification"]["optimizer"]["name"] for run in runs_in(advice.folder)} == {
        "torch"
    }
    assert main([*words_of(chosen["command"])[1:], "--out", str(tmp_path)]) == 0
    seconds = seconds_to_target(RunView.read(tmp_path), advice.content["target"])
    assert seconds == pytest.approx(chosen["seeds"][0], rel=0.2)


@pytest.mark.slow
def test_the_line_for_an_own_loop_runs(advice: Advice) -> None:
    assert advice.recommendation
    script = f"""{MINE}
import manyhands
model = task.model()
optimizer, loader = task.optimizer(model), list(zip(x.split(10), y.split(10)))
{advice.recommendation["distribute"]}
for inputs, targets in loader:
    optimizer.zero_grad()
    run.backward(torch.nn.functional.cross_entropy(run.model(inputs), targets))
    optimizer.step()
run.finish()
print((model(x).argmax(1) == y).float().mean().item())
"""
    assert float(subprocess.run([*forked.python(), "-c", script], capture_output=True, check=True).stdout) > 0.8


@pytest.mark.slow
def test_the_same_budget_repeats_it_and_a_larger_one_continues_it(
    advice: Advice, mine: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    out = shutil.copytree(advice.folder, tmp_path / "out")
    monkeypatch.setattr("manyhands.cli.advise.Budget", lambda length: Budget(length, lambda: len(runs_in(out))))
    words = "--workers 4 --strategy local-sgd:period=4 --batch-size 4 --epochs 2 --profile nominal --network 10G"
    words += " --steps 1000000"
    assert main(["advise", "--task", mine, *words.split(), "--budget", "24s", "--out", str(out), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["recommendation"] == advice.recommendation
    done = {run: run.stat().st_mtime_ns for run in runs_in(out) if "budget of advise" not in run.read_text()}
    more = advise(mine, **SMALL, **for_runs(25, out))
    assert all(run.stat().st_mtime_ns == time for run, time in done.items())
    assert more.content["target"] == advice.content["target"]
    assert len(more.content["recommendation"]["seeds"]) > len(advice.content["recommendation"]["seeds"])


@pytest.mark.slow
def test_text_and_pages_have_the_recommendation(advice: Advice, tmp_path: Path) -> None:
    text, page = str(advice), advice.report.read_text(encoding="utf-8")
    assert all(len(line) <= 80 for line in text.splitlines() if "--task" not in line and "strategy=" not in line)
    assert len(text.splitlines()) < 20
    assert all(advice.content["recommendation"][line] in text for line in ("distribute", "trainer", "real_command"))
    title = advice.sentence.partition(": ")[0]
    assert page.index(title) < page.index("winner_by_bandwidth") < page.index("manyhands train")
    assert "manyhands.distribute" in advice._repr_html_()
    assert title in write_report([advice.folder], tmp_path / "again.html").read_text(encoding="utf-8")
    lines = dict.fromkeys(("command", "real_command", "distribute", "trainer", "launch", "unchanged"), "echo other")
    assert not lines_to_copy(
        advice_sheet(advice.content | {"recommendation": advice.content["recommendation"] | lines})
    )


@pytest.mark.slow
def test_an_advice_from_before_the_three_ways_is_still_shown(advice: Advice) -> None:
    content = json.loads(json.dumps(advice.content))
    for key in ("ways", "work", "train", "source", "steps"):
        del content[key]
    del content["recommendation"]["trainer"]
    for line in content["by_bandwidth"]["settings"]:
        del line["low"], line["high"]
    assert content["recommendation"]["distribute"] in str(replace(advice, content=content))
    sheet = advice_sheet(content)
    assert [table.key for table in sheet.find(Table)] == ["by_bandwidth", "trained", "predicted"]
    assert len(sheet.figures) == 1


@pytest.mark.slow
def test_on_a_slow_network_it_stays_on_one_worker(mine: str, tmp_path: Path) -> None:
    advice = advise(mine, **SMALL | {"network": "wan", "profile": None}, **for_runs(19, tmp_path))
    assert advice.sentence.startswith("Do not distribute: at 100")
    assert advice.content["recommendation"]["strategy"] == "single"
    assert "--strategy single" in advice.content["train"]["real_command"]
    assert DeviceProfile.load(str(next(tmp_path.glob("profile-*.json")))).digest == advice.content["profile"]["digest"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "runs", "words"),
    [(1.0, 8, "No setting reached 100"), (0.01, 5, "untrained model has"), (0.8, 4, "continue with --budget")],
)
def test_no_winner(mine: str, tmp_path: Path, target: float, runs: int, words: str) -> None:
    advice = advise(mine, **SMALL | {"epochs": 1}, target=target, **for_runs(runs, tmp_path))
    assert advice.recommendation is None
    assert words in advice.sentence


@pytest.mark.slow
def test_a_task_that_learns_nothing(tmp_path: Path) -> None:
    data = torch.randn(400, 5, generator=torch.Generator().manual_seed(0)), (torch.arange(400) % 5 > 0).long()
    task = Task(model=lambda: torch.nn.Linear(5, 2), train=data, test=data)
    advice = advise(task, **SMALL | {"batch_size": 32}, **for_runs(9, tmp_path))
    assert advice.recommendation is None
    assert advice.sentence == "This task learns nothing, so no setting is the fastest."


@pytest.mark.slow
def test_a_target_that_tuning_makes_trivial_is_replaced(mine: str, tmp_path: Path) -> None:
    options = SMALL | {"workers": 1, "batch_size": 16, "lr": 0.005}
    advice = advise(mine, **options, **for_runs(18, tmp_path))
    targets = {json.loads(run.read_text())["specification"]["until"] for run in runs_in(tmp_path)} - {None}
    assert len(targets) == 2
    assert advice.content["target"] == max(targets)


@pytest.mark.slow
def test_a_scheduler_runs_to_its_end_and_its_rates_get_a_factor(mine: str, tmp_path: Path) -> None:
    task = replace(load_task(mine), scheduler=lambda optimizer, steps: OneCycleLR(optimizer, 0.1, steps))
    advice = advise(task, **SMALL | {"workers": 1, "lr": 0.06}, **for_runs(12, tmp_path))
    assert (chosen := advice.recommendation)
    assert chosen["lr_factor"] == pytest.approx(chosen["lr"] / 0.03)
    assert "your learning rates" in " ".join(str(advice).split())
    asked = replace(question(mine), task=task)
    trials = Trials(question=asked, device=NOMINAL, folder=tmp_path, budget=Budget(1), epochs=3)
    assert trials.specification(Trial(setting=asked.settings()[1], lr=0.1, seed=0, target=None)).epochs == 3


@pytest.mark.slow
def test_each_client_can_have_a_worker(mine: str) -> None:
    asked = question(mine)
    clients = {name: asked.task.train.first(40) for name in "abc"}
    task = Task(model=asked.task.model, train=clients, test=asked.task.test)
    throughput = ThroughputModel(replace(asked, task=task, workers=(1, 2, 4, 8)), NOMINAL)
    assert {one.workers for one in throughput.here} == {1, 2, 3}
    assert not throughput.refused
    with pytest.raises(UserError, match="--slow names worker 6, but the workers are 0 … 2"):
        replace(asked, task=task, workers=(8,), slow=("6:4",))


@pytest.mark.slow
@pytest.mark.usefixtures("own_profiling")
def test_runs_that_share_an_examination_give_the_weights_of_their_commands(mine: str, tmp_path: Path) -> None:
    asked = replace(question(mine), base=Specification(task=mine, epochs=1))
    for seed, setting in enumerate(asked.settings()[:3]):
        run = replace(asked.specification(setting, NOMINAL), seed=seed, lr=0.01 * (1 + seed))
        shared = asked.preparations.prepare(run)
        assert shared.task.profile is asked.alone.task.profile
        Trainer(tmp_path / f"shared{seed}").run(shared)
        folders = tmp_path / f"shared{seed}", lab.train(run, task=asked.task, out=tmp_path / f"own{seed}")
        torch.testing.assert_close(*(RunFolder(one).read_model() for one in folders), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["nominal", None])
def test_a_budget_that_is_too_small_gets_a_prediction(mine: str, tmp_path: Path, profile: str | None) -> None:
    advice = advise(mine, **SMALL | {"profile": profile}, budget=Budget(20, count().__next__), out=tmp_path)
    assert advice.recommendation is None
    assert "too small" in advice.content["details"][0]
    assert [way["kind"] for way in advice.ways] == ["alone", "exact", "local"]
    assert advice.content["budget"]["needed"] > 20
    assert not runs_in(tmp_path)


@pytest.mark.slow
def test_a_trial_that_the_budget_has_stopped_goes_on_to_the_same_outcome(mine: str, tmp_path: Path) -> None:
    asked = question(mine)
    trials = Trials(question=asked, device=NOMINAL, folder=tmp_path / "a", budget=Budget(1, count().__next__))
    trial = Trial(setting=asked.settings()[4], lr=0.01, seed=0, target=None, spacing=8, most_samples=700)
    with pytest.raises(OutOfTime):
        trials.run(trial, 9)
    outcome = trials.run(trial, 1000)
    assert outcome == replace(trials, folder=tmp_path / "b").run(trial, 1000) == trials.run(trial, 0)
    assert outcome.samples == 704


@pytest.mark.slow
def test_a_correction_ends_the_use_of_a_stored_answer_and_of_its_trials(advice, mine, tmp_path, monkeypatch):
    asked, budget = question(mine), Budget(1, lambda: 0)

    def has_answer():
        folder = AdviceFolder(tmp_path / "advice", asked, NOMINAL)
        with folder.opened():
            stored = folder.answer_within(Budget(24), SMALL["steps"])
            folder.begin(advice.content, NOMINAL)
        return bool(stored)

    def folder_of_trial():
        trials = Trials(question=asked, device=NOMINAL, folder=tmp_path / "study", budget=budget)
        return trials.run(Trial(setting=asked.single, lr=0.01, seed=0, target=None, most_samples=100), 1).folder

    assert [has_answer(), has_answer()] == [False, True]
    assert (before := folder_of_trial()) == folder_of_trial()
    for module in ("runs.corrections", "trainer.results.run_record", "advice.folder"):
        later = (*CORRECTIONS, Correction("now counts better", lambda run: True))
        monkeypatch.setattr(f"manyhands.{module}.CORRECTIONS", later)
    assert before != folder_of_trial() == folder_of_trial()
    assert [has_answer(), has_answer()] == [False, True]


@pytest.mark.slow
def test_an_edit_gets_another_folder_of_trials(mine, tmp_path):
    def train(task, seeds):
        asked = replace(question(mine), task=task)
        trials = Trials(question=asked, device=NOMINAL, folder=tmp_path, budget=Budget(1, lambda: 0))
        for seed in seeds:
            trials.run(Trial(setting=asked.single, lr=0.01, seed=seed, target=None, most_samples=100), 1)
        return len(list(tmp_path.glob("tuning/*/run.json")))

    task = replace(load_task(mine), scheduler=lambda optimizer: StepLR(optimizer, 500, 0.5))
    assert train(task, seeds=(0, 1, 2)) == 3
    assert train(task, seeds=(2,)) == 3
    assert train(replace(task, scheduler=lambda optimizer: StepLR(optimizer, 500, 0.1)), seeds=(2,)) == 4


@pytest.mark.slow
def test_paces_are_those_of_whole_runs_on_each_network(mine: str) -> None:
    asked = question(mine)
    throughput = ThroughputModel(asked, NOMINAL)
    for setting in asked.settings()[::3]:
        run = asked.specification(setting, NOMINAL, parse_network("30kB/s"))
        predicted = 8 * asked.samples * throughput.here[setting] * throughput.slowdown(setting, 30e3)
        assert predicted == pytest.approx(lab.dry_run(run).seconds, rel=0.02), setting


@pytest.mark.slow
def test_a_simulated_step_takes_as_long_as_the_measured_one(mine: str) -> None:
    asked = replace(question(mine), workers=(1,))
    profile = MeasuredStep(asked.alone, Budget(1), [4], in_script=True).profile
    measured = profile.measured["steps"][-1]
    pace = ThroughputModel(asked, Device(name="", profile=profile)).here[asked.single]
    assert 4 * pace == pytest.approx(measured["gradient"] + measured["optimizer"], rel=0.02)


@pytest.mark.slow
def test_a_step_is_timed_with_the_settings_that_its_run_has_on_a_gpu(monkeypatch):
    def noting(steps):
        seen.add((torch.backends.cuda.matmul.fp32_precision, torch.backends.cudnn.benchmark))
        return gradient(steps)

    seen, gradient = set(), TimedSteps.gradient
    monkeypatch.setattr(TimedSteps, "gradient", noting)
    monkeypatch.setattr("manyhands.advice.step.MOST_STEPS", 2)
    with emulated_gpu():
        run = Specification(workers=1, device="cuda", kernels="torch", precision="tf32", gpu_algorithms="autotuned")
        MeasuredStep(lab.prepare(run, load_task("mnist-mini/logistic")), Budget(1), [4]).measure_again()
    assert seen == {("tf32", True)}


@pytest.mark.slow
def test_finalists_get_the_times_of_all_measurements(mine: str) -> None:
    """The machine is twice as slow after the first measurement, and three times with a busy neighbour."""
    asked = question(mine, "400G-infiniband")
    step = MeasuredStep(asked.alone, Budget(1), [4], workers=2)
    step.profile, step._neighbours = NOMINAL.profile, 1
    factors = iter([2.0, 3.0] * 20)
    step._factor = lambda: next(factors)  # type: ignore[method-assign]
    for _ in range(20):
        step.measure_again()
    outcome = TrialOutcome(reached=True, seconds=10.0, samples=1000)
    candidates = [Candidate(setting, 0.1, finals=[outcome]) for setting in asked.settings()[:2]]
    alone, ddp = Finalists(candidates, ThroughputModel(asked, NOMINAL), step).alternatives
    assert alone.seconds == pytest.approx((20, 10, 20), rel=0.15)
    assert ddp.seconds == pytest.approx((31, 16, 31), rel=0.15)
    crowded, single = (step.profiles(way.setting)[0].overhead_seconds for way in (ddp, alone))
    waiting = 1.046  # the slower of two is 0.59 standard deviations behind, and these times deviate by 7.8 %
    assert crowded / single == pytest.approx(1.5 * waiting, rel=0.002)


@pytest.mark.slow
def test_a_task_that_is_too_large_is_planned_without_its_weights(tmp_path: Path) -> None:
    def network() -> torch.nn.Module:
        assert torch.empty(0).is_meta
        return torch.nn.Sequential(
            torch.nn.Linear(30, 30_000), torch.nn.Linear(30_000, 30_000), torch.nn.Linear(30_000, 2)
        )

    data = torch.zeros(10**5, 30), torch.arange(10**5) % 2
    advice = advise(Task(model=network, train=data, test=data), gpu="a100", hosts=2, out=tmp_path, quiet=True)
    assert advice.content["source"] == "model"
    assert advice.recommendation
    assert "planned as with --model" in " ".join(str(advice).split())


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"budget": "10"}, "--budget takes a time such as"),
        ({"budget": 0}, "--budget takes a time such as"),
        ({"workers": [0]}, "--workers must be at least 1"),
        ({"workers": [1000]}, "1000 is more than"),
        ({"target": 90}, "--target must be above 0 and at most 1"),
        ({"model": "gpt2"}, "exactly one of --task, --model and --run"),
        ({"lora": "rank=4"}, "--lora is for --model, not for --task"),
        ({"hosts": 3}, "4 workers do not fill 3 hosts"),
        ({"steps": 0}, "--steps must be at least 1"),
        ({"slow": ["4:2"]}, "--slow names worker 4"),
    ],
)
def test_bad_input_leaves_nothing(mine: str, tmp_path: Path, options: dict[str, Any], words: str) -> None:
    with pytest.raises(UserError, match=words):
        advise(mine, **SMALL | options, out=tmp_path / "out")
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_it_refuses_a_folder_with_other_files(mine: str, tmp_path: Path) -> None:
    (tmp_path / "report.html").write_text("mine")
    with pytest.raises(UserError, match="is not empty"):
        advise(mine, **SMALL, out=tmp_path)


@pytest.mark.slow
def test_the_live_page_lists_an_advice_without_its_trials(advice: Advice) -> None:
    index = Index(advice.folder)
    index.refresh()
    assert (len(index.findings), index.runs, index.studies) == (1, {}, {})
