"""The first sentence is true for every kind of study. Its numbers follow from the history of the runs."""

import json
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from documents import ranking
from manyhands import Study
from manyhands.report.findings.answers import find_answers
from manyhands.report.results.columns import first_columns
from manyhands.report.results.rows import FALLS_WORDS, Row, summary_rows
from manyhands.runs.reading import RunView, find_runs


@pytest.fixture
def run(fake: ModuleType, tmp_path: Path) -> Callable[..., None]:
    """Writes a run that reaches 90 % accuracy after so many seconds, with its second step."""

    def write(
        strategy: str,
        seconds: float,
        *,
        seed: int = 0,
        reached: float = 0.9,
        more: int = 1,
        steps: int = 1,
        **options: object,
    ) -> None:
        folder = tmp_path / f"{strategy}-{seed}-{options}".replace("/", "-")
        fake.write_run(folder, strategy, seed=seed, **({"partition": "iid"} | options))
        rows = [json.loads(line) for line in (folder / "history.jsonl").read_text().splitlines()][:3]
        for place, row in enumerate(rows):
            row |= {
                "test_accuracy": reached * place / 2,
                "seconds": seconds * place / 2,
                "epoch": more * row["epoch"],
                "samples": more * row["samples"],
                "step": steps * place,
                **({"test_loss": 2.3} if reached < 0.2 else {}),
            }
        (folder / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        if (file := folder / "ledger.json").exists():  # with stale updates, no time to a target is exact
            ledger = json.loads(file.read_text())
            ledger["nodes"][-1].pop("staleness", None)
            file.write_text(json.dumps(ledger))

    return write


@pytest.fixture
def said(tmp_path: Path) -> Callable[..., str]:
    def sentence(target: float | None = 0.9, without: str = "At 1 Gbit/s, ") -> str:
        rows: list[Row] = summary_rows([RunView.read(folder) for folder in find_runs(tmp_path)], target)
        (found,) = find_answers(rows)
        return found.sentence.replace("\u00a0", " ").removeprefix(without)

    return sentence


Write, Said = Callable[..., None], Callable[..., str]


def test_several_workers_compared_with_one(run: Write, said: Said) -> None:
    run("single", 12)
    run("gossip", 4)
    assert said() == "8 workers with gossip reach 90 % accuracy 3.0 times as fast as one."
    run("parameter-server", 20)  # 71 % of the time of the fake is communication
    assert said() == (
        "8 workers with gossip reach 90 % accuracy 3.0 times as fast as one. parameter-server is slower than "
        "one worker, because it spends 71 % of its time on communication and waiting."
    )
    run("local-sgd", 24)
    assert said().endswith(". parameter-server and local-sgd are slower than one worker.")
    run("diloco", 40)
    run("push-sum", 50)
    assert said().endswith(". 4 other strategies are slower than one worker.")


def test_a_strategy_is_named_once_if_all_its_variants_are_slower(run: Write, said: Said) -> None:
    run("single", 12)
    run("gossip", 4)
    for consistency in ("sync", "async"):
        run("parameter-server", 20, options={"consistency": consistency})
    assert said().endswith(
        ". parameter-server is slower than one worker, because it spends most of its time on communication and waiting."
    )
    run("parameter-server", 6, options={"consistency": "ssp:4"})
    assert ". parameter-server (async) and parameter-server (sync) are slower" in said()


def test_no_strategy_is_faster_than_one_worker(run: Write, said: Said) -> None:
    run("single", 10)
    run("parameter-server", 20)
    why = "because it spends 71 % of its time on communication and waiting."
    assert said() == (
        f"8 workers are slower than one: parameter-server takes 2.0 times as long to reach 90 % accuracy, {why}"
    )
    run("gossip", 15)
    assert (
        said() == "8 workers are slower than one: gossip, the fastest, takes 1.50 times as long to reach 90 % accuracy."
    )


def test_intervals_decide_whether_it_is_faster(run: Write, said: Said) -> None:
    for seed, seconds in enumerate((4, 4.2, 3.8)):
        run("single", 12, seed=seed)
        run("gossip", seconds, seed=seed)
    assert said() == "8 workers with gossip reach 90 % accuracy 3.0 times as fast as one (2.9 to 3.2 over 3 seeds)."


def test_seeds_that_differ_prove_nothing(run: Write, said: Said) -> None:
    for seed, seconds in enumerate((4, 16, 9)):
        run("single", 12, seed=seed)
        run("gossip", seconds, seed=seed)
    assert said() == (
        "8 workers with gossip reach 90 % accuracy 1.69 times as fast as one (0.8 to 3.0 over 3 seeds), "
        "which could be chance."
    )


def test_a_loss_that_could_be_chance_is_no_gain(run: Write, said: Said) -> None:
    for seed, seconds in enumerate((10, 20, 40)):
        run("single", 10, seed=seed)
        run("gossip", seconds, seed=seed)
    assert said() == (
        "8 workers show no gain over one: gossip takes 1.71 times as long to reach 90 % accuracy "
        "(1.0 to 4.0 over 3 seeds)."
    )


def test_about_as_fast_is_not_faster(run: Write, said: Said) -> None:
    for seed, seconds in enumerate((11, 13.2, 12)):
        run("single", 12, seed=seed)
        run("gossip", seconds, seed=seed)
    assert said() == "8 workers with gossip reach 90 % accuracy about as fast as one (0.9 to 1.1 over 3 seeds)."


@pytest.mark.parametrize("seconds", [11.8, 12.2])
def test_a_small_difference_is_none(run: Write, said: Said, seconds: float) -> None:
    run("single", 12)
    run("gossip", seconds)
    assert said() == "8 workers with gossip reach 90 % accuracy about as fast as one."


def test_slow_workers_make_others_wait(run: Write, said: Said) -> None:
    run("single", 10)
    run("parameter-server", 20, slow=("0:4",))
    assert said().endswith("because it spends 71 % of its time on communication and waiting for slow workers.")


def test_more_samples_can_be_the_reason(run: Write, said: Said) -> None:
    run("single", 10)
    run("gossip", 20, more=3)
    assert said().endswith("takes 2.0 times as long to reach 90 % accuracy, because it needs more samples.")


def test_a_sweep_over_workers_is_in_order_and_has_speedup_and_efficiency(
    run: Write, said: Said, tmp_path: Path
) -> None:
    run("single", 12)
    for workers, seconds in ((8, 4), (1, 12), (4, 6), (2, 8)):
        run("all-reduce", seconds, workers=workers)
    assert said() == (
        "2, 4 and 8 workers with all-reduce reach 90 % accuracy 1.50, 2.0 and 3.0 times as fast as one. "
        "They process samples 1.50, 2.0 and 3.0 times as fast."
    )
    (found,) = find_answers(summary_rows([RunView.read(folder) for folder in find_runs(tmp_path)]))
    assert found.apart == ()
    cells = ranking(found)
    assert cells["Workers"] == ["1", "2", "4", "8"]  # single did the same as all-reduce with one worker
    assert cells["Speedup"] == ["1.00×", "1.50×", "2.00×", "3.00×"]
    assert cells["Scaling efficiency"] == ["100 %", "75 %", "50 %", "38 %"]


def test_strategies_with_other_numbers_of_workers_are_ranked_together(run: Write, said: Said) -> None:
    run("single", 12)
    run("gossip", 4)
    run("local-sgd", 6)
    run("all-reduce", 3, workers=2)
    assert said() == "2 workers with all-reduce reach 90 % accuracy 4.0 times as fast as one."


def test_evaluations_that_are_far_apart_give_only_the_speedup_per_epoch(run: Write, said: Said) -> None:
    run("single", 12, steps=100)
    run("gossip", 4)
    assert (
        said() == "gossip reaches 90 % accuracy in 4.00 s (simulated). "
        "One worker needs 6.00–12.0 s; exact times need more evaluations. "
        "Per epoch, 8 workers with gossip are 3.0 times as fast as one."
    )
    assert "One worker needs at most 6.00 s; " in said(0.4)
    run("local-sgd", 5, steps=100)
    assert said().startswith(
        "gossip and local-sgd reach 90 % accuracy in 4.00 s and 2.50–5.00 s (simulated); "
        "these runs cannot tell which is faster."
    )


@pytest.mark.slow
def test_no_winner_is_named_that_the_seeds_cannot_tell_from_the_next(run: Write, said: Said) -> None:
    for seed, (gossip, local) in enumerate(((4, 3.8), (3, 3.6), (4.4, 4.6))):
        run("single", 12, seed=seed)
        run("gossip", gossip, seed=seed, reached=0.9 + seed / 100)
        run("local-sgd", local, seed=seed, reached=0.91)
        run("fedavg", 2 * gossip, seed=seed, reached=0.9 - 0.1 * (1 + seed / 100))
    assert said() == (
        "8 workers with gossip and local-sgd reach 90 % accuracy 3.2 and 3.0 times as fast as one "
        "(2.6 to 4.0 over 3 seeds); the seeds cannot tell which is faster."
    )
    assert said(0.99).startswith("no strategy reached 99 % accuracy: gossip and local-sgd came closest, with 91.00 %")


def test_a_model_that_has_learned_nothing_is_named_first(run: Write, said: Said) -> None:
    run("single", 12, reached=0.1)
    assert said() == "The model has learned nothing: a test accuracy of 10.00 % is no better than guessing."
    run("all-reduce", 2, reached=0.105)
    assert said(None).startswith("No model has learned anything: the best test accuracy, 10.50 %, is no better")
    assert "times" not in said()
    assert "6.00 times as fast as one" in said(None)
    run("gossip", 4)
    assert said().startswith("all-reduce and single have learned nothing: ")
    assert "gossip reaches 90 % accuracy in 4.00 s (simulated). One worker does not reach it." in said()


def test_more_workers_that_do_not_reach_the_target(run: Write, said: Said) -> None:
    run("single", 12)
    for workers, seconds, reached in ((2, 8, 0.9), (4, 6, 0.9), (8, 4, 0.5)):
        run("all-reduce", seconds, workers=workers, reached=reached)
    assert said() == (
        "2 and 4 workers with all-reduce reach 90 % accuracy 1.50 and 2.0 times as fast as one; "
        "8 workers did not reach it. 2, 4 and 8 workers process samples 1.50, 2.0 and 3.0 times as fast."
    )


def test_a_study_without_one_worker(run: Write, said: Said) -> None:
    run("gossip", 4)
    assert said() == "gossip reaches 90 % accuracy in 4.00 s (simulated)."
    run("local-sgd", 3)
    assert said() == "local-sgd reaches 90 % accuracy first, in 3.00 s (simulated)."


def test_real_runs_alone(run: Write, said: Said) -> None:
    run("single", 12, clock="real")
    run("all-reduce", 8, clock="real", workers=2)
    assert said().startswith("2 workers with all-reduce reach 90 % accuracy 1.50 times as fast as one.")


def test_an_accuracy_that_falls_again(run: Write, said: Said, tmp_path: Path) -> None:
    run("gossip", 4)
    (history,) = tmp_path.glob("*/history.jsonl")
    last = json.loads(history.read_text().splitlines()[-1])
    with history.open("a") as file:
        file.write(json.dumps(last | {"test_accuracy": 0.6, "seconds": 5}) + "\n")
    assert said() == "gossip reaches 90 % accuracy in 4.00 s (simulated), but ends with 60.00 %."
    assert FALLS_WORDS in find_answers(summary_rows([RunView.read(history.parent)], 0.9))[0].notes


@pytest.mark.parametrize(("tested", "ending"), [(0.87, "(simulated)."), (0.8, "ends with 80.00 % on the test set.")])
def test_a_test_result_a_little_below_a_validation_target_is_no_fall(
    tested: float, ending: str, run: Write, said: Said, tmp_path: Path
) -> None:
    run("gossip", 4)
    (history,) = tmp_path.glob("*/history.jsonl")
    rows = [json.loads(line) for line in history.read_text().splitlines()]
    for row in rows:
        row |= {"validation_loss": 1.0, "validation_accuracy": row["test_accuracy"], "test_accuracy": tested}
    history.write_text("".join(json.dumps(row) + "\n" for row in rows))
    record = json.loads((file := history.with_name("run.json")).read_text())
    record["specification"] |= {"until": 0.9, "validation": 0.1}
    file.write_text(json.dumps(record))
    assert said().endswith(ending)


def test_nobody_reaches_the_target(run: Write, said: Said) -> None:
    run("single", 12)
    run("gossip", 4, reached=0.7)
    run("local-sgd", 4, reached=0.6)
    assert said() == (
        "no strategy reached 90 % accuracy: gossip came closest, with 70.00 % after 4.00 s. "
        "One worker reached the target in 12.0 s. Per epoch, 8 workers with gossip are 3.0 times as fast as one."
    )
    run("push-sum", 4, reached=0.699999)
    assert said().startswith("no strategy reached 90 % accuracy: gossip and push-sum came closest, with 70.00 %.")


def test_only_one_worker_of_a_sweep_reaches_the_target(run: Write, said: Said) -> None:
    run("single", 12)
    run("gossip", 7, workers=2, reached=0.8)
    run("gossip", 4, workers=4, reached=0.7)
    assert said().endswith(
        "One worker reached the target in 12.0 s. "
        "2 and 4 workers with gossip process samples 1.71 and 3.0 times as fast as one."
    )


def test_some_seeds_reach_the_target(run: Write, said: Said) -> None:
    for seed, reached in enumerate((0.95, 0.8)):
        run("gossip", 4, reached=reached, seed=seed)
        run("local-sgd", 4, reached=0.89, seed=seed)
    assert said() == (
        "no strategy reached 90 % accuracy with all seeds: gossip did with 1 of 2, and ends with 87.50 % after 4.00 s. "
        "local-sgd narrowly misses the target (89.00 % after 4.00 s)."
    )


def test_one_worker_alone(run: Write, said: Said) -> None:
    run("single", 12)
    assert said() == "single reaches 90 % accuracy in 12.0 s (simulated)."


def test_communication_is_named_too_if_they_would_be_faster_without_it(run: Write, said: Said) -> None:
    run("single", 10)
    run("all-reduce", 4)
    run("parameter-server", 20, more=3)  # 0.5 / (1 − 0.71) > 1
    spends = "spends 71 % of its time on communication and waiting."
    assert said().endswith(f"because it needs more samples and {spends}")
    run("gossip", 20, more=3)
    assert said().endswith(f"because they need more samples, and parameter-server {spends}")


def test_the_sentence_names_the_network_if_it_is_known(run: Write, said: Said) -> None:
    run("gossip", 4, clock="real")
    assert said(without="").startswith("gossip reaches")
    run("gossip", 4)
    assert said(without="").startswith("At 1 Gbit/s, gossip")
    assert said(0.99, without="").startswith("At 1 Gbit/s, no strategy reached")


def test_more_samples_or_communication_limit_a_gain(run: Write, said: Said) -> None:
    run("single", 12)
    run("parameter-server", 6)
    assert said().endswith("as fast as one. They spend 71 % of their time on communication and waiting.")
    run("gossip", 4, more=2)
    assert said() == (
        "8 workers with gossip reach 90 % accuracy 3.0 times as fast as one. "
        "They process 6.0 times as many samples per second, but need 2.0 times as many samples."
    )


@pytest.mark.parametrize(
    ("seconds", "gain"),
    [(8, "1.50 times as fast as one worker."), (16, "only 0.75 times as fast as one worker, because they need more")],
)
def test_all_reduce_is_compared_with_one_worker_too(run: Write, said: Said, seconds: float, gain: str) -> None:
    run("single", 12)
    run("gossip", 4)
    run("all-reduce", seconds, more=4)
    assert said().startswith("8 workers with gossip reach 90 % accuracy 3.0 times as fast as one. ")
    assert f". With all-reduce, they are {gain}" in said()
    assert said().count("all-reduce") == 1


def test_a_lead_does_not_hide_that_one_worker_is_faster(run: Write, said: Said) -> None:
    run("single", 2)
    run("gossip", 4)
    run("all-reduce", 16)
    assert said().startswith("8 workers are slower than one")


def test_a_time_between_two_epochs_shows_both(run: Write, said: Said, tmp_path: Path) -> None:
    run("gossip", 146, steps=100)
    (history,) = tmp_path.glob("*/history.jsonl")
    history.write_text(history.read_text().replace('"seconds": 73.0', '"seconds": 97.0'))
    (found,) = find_answers(summary_rows([RunView.read(history.parent)], 0.6))
    assert first_columns(found.shown)[0].text(found.rows[0]).replace("\u00a0", " ") == "116 s (97.0–146)"
    assert said(0.6) == "gossip reaches 60 % accuracy in 97.0–146 s (simulated)."
    assert found.notes[0].startswith("A time with brackets is estimated")


@pytest.mark.parametrize(
    ("accuracy", "last_loss", "has_learned"),
    [(0.0, 2.5, False), (0.00002, 2.49, False), (0.02, 2.5, True), (0.0, 2.2, True)],
)
def test_a_model_without_classes_that_stays_at_zero_has_learned_nothing(
    fake: ModuleType, tmp_path: Path, accuracy: float, last_loss: float, has_learned: bool
) -> None:
    run = fake.reaches(fake.write_run(tmp_path / "a"), accuracy, epoch=1)
    (run / "evaluation.json").unlink()
    rows = [json.loads(line) for line in (run / "history.jsonl").read_text().splitlines()]
    rows[0]["test_loss"], rows[-1]["test_loss"] = 2.5, last_loss
    (run / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert ("learned nothing" not in Study.read(run).summary) == has_learned
