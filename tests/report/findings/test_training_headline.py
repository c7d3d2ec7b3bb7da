"""What a report says if the user has fixed the epochs, and about runs that narrowly miss a target."""

import json

import pytest
from scipy.stats import chi2_contingency

from documents import ranking
from manyhands import Study
from manyhands.report.contents import Contents
from manyhands.report.findings.summary import about_conditions
from manyhands.report.results import tidy
from manyhands.report.results.noise import judge
from manyhands.report.results.tidy import summary_table
from manyhands.runs.format import SHORT_LAST_BATCH


@pytest.fixture
def run(fake, tmp_path):
    """Writes a run that improves evenly to its score. It has 1,000 test samples."""

    def write(strategy, seconds, score=0.9, *, epochs=2, size=6000, record=None, key="test_accuracy", **options):
        folder = tmp_path / str(len(list(tmp_path.iterdir())))
        fake.write_run(folder, strategy, epochs=epochs, **{"partition": "iid", "workers": 4} | options)
        rows = [
            {"seconds": seconds * epoch / epochs, "epoch": epoch, "samples": size * epoch, key: score * epoch / epochs}
            for epoch in range(1, epochs + 1)
        ]
        (folder / "history.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        fake.write_json(folder / "run.json", fake.read_json(folder / "run.json") | (record or {}))
        return folder

    return write


@pytest.fixture
def said(tmp_path):
    def sentence(target=None):
        (answers,) = Contents.read([tmp_path], target).answers
        return answers.sentence.replace("\u00a0", " ").removeprefix("At 1 Gbit/s, ")

    return sentence


def table(folder):
    (answers,) = Contents.read([folder]).answers
    return ranking(answers)


def test_the_headline_and_the_first_table_have_the_five_numbers(run, said, tmp_path):
    run("single", 12)
    run("gossip", 4, 0.89)
    assert said() == (
        "4 workers with gossip train for 2 epochs in 4.00 s (simulated), 3.00 times as fast as one. "
        "The final test accuracy is 89.00 %, within the noise of one worker’s 90.00 %. "
        "The scaling efficiency is 75 %, the throughput is 3,000 samples/s and the communication share is 26 %."
    )
    assert list(table(tmp_path).items())[:7] == [
        ("Strategy", ["gossip", "single"]),
        ("Training time", ["4.00 s", "12.0 s"]),
        ("Speedup", ["3.00×", "1.00×"]),
        ("Scaling efficiency", ["75 %", "100 %"]),
        ("Final test accuracy", ["89.00 %", "90.00 %"]),
        ("Throughput", ["3,000/s", "1,000/s"]),
        ("Communication share", ["26 %", "0 %"]),
    ]


@pytest.mark.slow
def test_it_says_what_the_speedup_costs_and_who_avoids_that(run, said):
    run("single", 12)
    run("fedavg", 3, 0.8)
    run("local-sgd", 5, 0.85)
    assert said().startswith("4 workers with fedavg, the fastest, train for 2 epochs in 3.00 s")
    assert "That costs 10.00 percentage points of final accuracy: 80.00 %, against 90.00 % for one worker." in said()
    assert "local-sgd has the best accuracy of the distributed runs: 85.00 % after 5.00 s." in said()
    run("all-reduce", 8, 0.9)
    run("gossip", 6, 0.89)
    assert "gossip keeps the accuracy of one worker, within the noise: 89.00 % after 6.00 s." in said()


@pytest.mark.parametrize("correct", [860, 870, 875, 920, 930])
def test_one_seed_is_judged_like_a_chi_squared_test(run, tmp_path, correct):
    run("single", 12)
    run("gossip", 4, correct / 1000)
    single, gossip = (row.series for row in Contents.read([tmp_path]).rows)
    differs = chi2_contingency([[900, 100], [correct, 1000 - correct]], correction=False).pvalue < 0.05
    direction = "worse" if correct < 900 else "better"
    assert judge(gossip, single) == (direction if differs else "alike")


@pytest.mark.parametrize(
    ("scores", "words"), [((0.89, 0.891, 0.889), "That costs 1.00"), ((0.7, 0.9, 0.89), "the seeds cannot tell")]
)
def test_several_seeds_decide(run, said, scores, words):
    for seed, score in enumerate(scores):
        run("single", 12, seed=seed)
        run("gossip", 4, score, seed=seed)
    assert words in said()


def test_one_seed_proves_nothing_about_another_metric(run, said):
    loss = {"key": "test_loss", "record": {"metrics": [{"name": "loss", "higher_is_better": False, "share": False}]}}
    run("single", 12, 2.0, **loss)
    run("gossip", 4, 2.5, **loss)
    assert "loss is 2.50, against 2.00 for one worker; one seed cannot tell whether that is chance." in said()


@pytest.mark.parametrize(
    ("more", "words"),
    [
        ({"epochs": 4}, "One worker has 45.00 % after as many samples, and 90.00 % after 2.00 times as many."),
        ({"epochs": 1, "size": 24000}, "One worker ends with 90.00 %, but after 2.00 times as many samples."),
    ],
)
def test_unequal_work_gives_a_speedup_for_the_same_samples_and_no_cost(run, said, more, words):
    run("single", 24, **more)
    run("gossip", 4, 0.7)
    assert ", and process samples 3.00 times as fast as one. " in said()
    assert words in said()
    assert "cost" not in said()


def test_a_run_that_ends_before_the_first_evaluation_of_its_baseline(run, tmp_path):
    run("single", 12)
    history = run("fedavg", 1) / "history.jsonl"
    history.write_text(json.dumps({"seconds": 1, "epoch": 0.5, "samples": 3000, "test_accuracy": 0.5}) + "\n")
    assert table(tmp_path)["Speedup"] == ["3.00×", "1.00×"]
    assert table(tmp_path)["Epochs"] == ["0.5", "2"]


def test_one_worker_with_all_reduce_is_a_baseline_too(run, said):
    run("all-reduce", 8, workers=2)
    assert said().endswith("A speedup needs a comparable run with one worker.")
    run("all-reduce", 12, workers=1)
    assert "1.50 times as fast as one" in said()
    run("single", 10)
    assert "1.25 times as fast as one" in said()


@pytest.mark.parametrize(
    "other",
    [
        {"clock": "real"},
        {"status": "failed"},
        {"cluster": {"name": "simulated", "profile": "a100"}},
        {"record": {"model": {"parameters": 10, "buffers": 0}}},
    ],
)
def test_one_worker_under_other_circumstances_gives_no_speedup(run, said, other):
    run("single", 12, **other)
    run("gossip", 4)
    assert "as fast" not in said()


def test_a_loss_of_speed_is_no_speedup_that_could_cost_something(run, said):
    run("single", 12)
    run("gossip", 24, 0.8)
    assert "only 0.50 times as fast as one. They also lose 10.00 percentage points" in said()


def test_each_question_has_the_other_as_its_second_view(run, tmp_path):
    run("single", 12)
    run("fedavg", 3, 0.7)
    run("gossip", 4)
    (fixed,), (timed,) = (Contents.read([tmp_path], target).answers for target in (None, 0.9))
    assert (fixed.target_leads, timed.target_leads) == (False, True)
    assert fixed.second_view.header[2] == list(ranking(timed))[1] == "Time to 90\u00a0%"
    assert list(ranking(fixed))[1:4] == ["Training time", "Speedup", "Scaling efficiency"]
    assert timed.second_view.header[2:5] == ["Training time", "Throughput against one worker", "Scaling efficiency"]
    assert fixed.to_json()["order"] == ["fedavg", "gossip"]
    assert fixed.to_json()["ranking"] == timed.to_json()["ranking"] == ["gossip", "fedavg"]


def test_the_second_view_says_if_evaluations_between_exchanges_do_not_count(run, tmp_path):
    run("single", 12)
    history = run("local-sgd", 3) / "history.jsonl"
    assert "fifth exchange" not in Contents.read([tmp_path], 0.9).answers[0].second_view.words
    first, last = map(json.loads, history.read_text().splitlines())
    history.write_text(f"{json.dumps(first | {'unpaid': 5})}\n{json.dumps(last)}\n")
    assert "fifth exchange" in Contents.read([tmp_path], 0.9).answers[0].second_view.words


def test_old_columns_of_the_csv_keep_their_meaning_beside_clear_ones(run, tmp_path):
    run("single", 12)
    run("gossip", 4)
    header, (_, line) = summary_table(Contents.read([tmp_path]).rows).plain
    cells = dict(zip(header, line, strict=True))
    assert (cells["throughput"], cells["speedup_per_epoch"], cells["samples_per_second"]) == (3000, 3, 3000)


def test_a_narrow_miss_is_named_with_its_time(run, said):
    run("single", 12)
    run("all-reduce", 16)
    run("fedavg", 3, 0.893)
    run("gossip", 2, 0.7)
    assert "fedavg narrowly misses the target (89.30 % after 3.00 s)." in said(0.9)
    assert "gossip" not in said(0.9)
    assert "the fastest" not in said(0.9)


def test_a_baseline_that_narrowly_misses_is_named_and_leaves_the_speedup_per_epoch(run, said):
    run("single", 12, 0.895)
    run("gossip", 4)
    assert "single narrowly misses the target (89.50 % after 12.0 s)." in said(0.9)
    assert said(0.9).endswith("Per epoch, 4 workers with gossip are 3.0 times as fast as one.")


@pytest.mark.parametrize("target", [None, 0.4])
def test_a_baseline_with_a_tiny_last_batch_puts_the_conclusion_in_doubt(run, said, tmp_path, target):
    run("single", 12, 0.5, record={"warnings": [f"{SHORT_LAST_BATCH}8 samples"]})
    run("gossip", 4)
    assert "--drop-last" in said(target)
    assert any("With single, each epoch ends" in note for note in Contents.read([tmp_path]).answers[0].notes)


def test_tables_for_programs_have_the_same_numbers(run, tmp_path):
    run("single", 12)
    run("gossip", 4)
    study = Study.read(tmp_path)
    text = study.table(["speedup_per_epoch", "efficiency", "samples_per_second"]).to_markdown()
    assert "| gossip | 3.00× | 75 % | 3,000/s |" in " ".join(text.split())
    gossip = tidy.results(study.runs[1], study.contents.rows)
    assert (gossip["speedup_per_epoch"], gossip["efficiency"], gossip["samples_per_second"]) == (3, 0.75, 3000)


def test_conditions_are_judged_by_the_final_result_and_the_training_time(run, tmp_path):
    for strategy, skewed_score, slow_seconds in (("gossip", 0.89, 8), ("fedavg", 0.7, 16)):
        run(strategy, 4)
        run(strategy, 4, skewed_score, partition="dirichlet:0.1")
        run(strategy, slow_seconds, slow=("0:4",))
    assert [" ".join(text.split()) for text in about_conditions(Contents.read([tmp_path]).rows)] == [
        "Under dirichlet:0.1, fedavg suffers most: its final accuracy goes from 90.00 % to 70.00 %.",
        "Under iid, slow 0:4, fedavg slows down most, and takes 4.0 times as long.",
    ]


def test_a_speedup_of_scripts_that_count_no_samples_names_its_assumption(run, said):
    run("all-reduce", 12, size=0, workers=1)
    run("all-reduce", 8, size=0, workers=2)
    assert "1.50 times as fast as one. That assumes equally many samples in both runs" in said()


def test_a_cost_that_may_come_from_a_tiny_last_batch_is_doubted(run, said):
    run("single", 12)
    run("gossip", 4, 0.5, record={"warnings": [f"{SHORT_LAST_BATCH}8 samples"]})
    assert "for one worker. Also, gossip ends each epoch with a tiny batch" in said()


def test_a_tie_has_no_winner_and_the_more_accurate_comes_first(run, said):
    run("fedavg", 4, 0.88)
    run("gossip", 4.1)
    assert said().startswith("4 workers with gossip train for")
    assert "fedavg is about as fast as gossip, and ends with 88.00 %." in said()


def test_seeds_that_cannot_tell_do_not_make_a_slow_strategy_as_fast(run, said):
    for seed, seconds in enumerate((12, 20)):
        run("fedavg", 4, 0.89, seed=seed)
        run("all-reduce", seconds, seed=seed)
    assert said().startswith("4 workers with fedavg train for 2 epochs in 4.00 s")
    assert "about as fast" not in said()


def test_a_much_better_result_is_named_even_if_its_noise_is_unknown(run, said):
    loss = {"key": "test_loss", "record": {"metrics": [{"name": "loss", "higher_is_better": False, "share": False}]}}
    run("fedavg", 3, 20.0, **loss)
    run("gossip", 4, 2.0, **loss)
    assert "gossip has the best loss of the distributed runs: 2.00 after 4.00 s." in said()


@pytest.mark.parametrize("target", [None, 0.4])
def test_other_settings_of_a_separate_baseline_are_named(run, said, fake, tmp_path, target):
    runs = [run("single", 12, 0.5, lr=0.002, batch_size=16), run("gossip", 4)]
    assert "But one worker has other settings (batch 16, lr 0.002)" in said(target)
    fake.write_study(tmp_path, runs)
    assert "other settings" not in said(target)


def test_a_divided_batch_is_no_other_setting(run, said):
    run("single", 12, batch_size=128)
    run("gossip", 4)
    assert "other settings" not in said()


@pytest.mark.parametrize(("batch_size", "is_named"), [(32, True), (8, False)])
def test_a_cost_comes_with_the_steps_that_each_worker_lacks(run, said, batch_size, is_named):
    history = run("single", 12) / "history.jsonl"
    history.write_text(
        json.dumps({"seconds": 12, "epoch": 2, "samples": 12000, "step": 375, "test_accuracy": 0.9}) + "\n"
    )
    run("fedavg", 3, 0.8, batch_size=batch_size)
    assert "That costs 10.00" in said()
    assert ("for one worker, which takes about 4 times as many steps as each of them." in said()) == is_named


def test_one_measurement_above_the_ideal_is_explained(run, said, tmp_path):
    run("single", 12.4, 0.0, clock="real")
    run("all-reduce", 6, workers=2, clock="real")
    assert "The scaling efficiency is 103 %" in said()
    assert "from the noise of measured times" in said()
    assert Contents.read([tmp_path]).answers[0].notes[0].startswith("One seed")
