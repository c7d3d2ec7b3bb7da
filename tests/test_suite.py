"""Which files the gate chooses, and that a full run loses none."""

import json
import subprocess
import sys
from statistics import median_low

import pytest

import forked
import selection
import suite
from selection import CORE, PROCESSES, ROOT, TURNS, UNUSUAL, affected_by, for_the_gate

SECONDS = selection.durations()
TURN_SECONDS = [sum(map(SECONDS.get, turn)) for turn in selection.turns(SECONDS)]
USUAL = TURN_SECONDS.index(median_low(TURN_SECONDS))
"""the number of a commit whose turn has the usual length"""


def gate(affected=(), number=0):
    return for_the_gate(affected, SECONDS, suite.MINUTES, number)


def busy_gate(number):
    """The changes affect every file, so they leave the rotation only the time that is its own."""
    return gate(sorted(SECONDS, key=SECONDS.get), number)


def minutes_of(files):
    lengths = [SECONDS[file] for file in files]
    return max(sum(lengths) / PROCESSES, *lengths) / 60


@pytest.mark.slow
def test_the_parts_together_hold_every_case_once():
    def printed_by(*arguments):
        return subprocess.check_output([*forked.python(), *arguments], cwd=ROOT, encoding="utf-8")

    def cases(*arguments):
        return [line for line in printed_by(*arguments, "--collect-only").splitlines() if "::" in line]

    everything = cases("-m", "pytest", "-m", "")
    parts = printed_by("tests/suite.py", "parts").split()
    assert len(everything) > 10_000
    assert sorted(case for part in parts for case in cases("tests/suite.py", part)) == sorted(everything)


def test_no_part_is_too_long_for_a_full_run_and_no_file_for_the_gate():
    longest = max(SECONDS, key=SECONDS.get)
    assert longest in gate([longest], USUAL)
    assert max(map(minutes_of, selection.parts(SECONDS))) < 32


@pytest.mark.parametrize(
    ("changed", "test"),
    [
        ("src/manyhands/clusters/launch/agent.py", "clusters/test_launch_rounds.py"),
        ("src/manyhands/strategies/gossip.py", "strategies/test_gossip.py"),
        ("references/problem.py", "references/test_references.py"),
        ("src/manyhands/plugins/kernels/signs.cpp", "plugins/kernels/test_exchange_kernels.py"),
        ("src/manyhands/report/renderers/templates/parts.html.j2", "report/test_page.py"),
        ("tests/own_loop/elastic.py", "own_loop/test_elastic.py"),
        ("tests/jupyter_kernel.py", "test_jupyter.py"),
        ("tests/test_build.py", "test_build.py"),
        ("docs/how-to/two-machines.md", "docs/test_two_machines.py"),
    ],
)
def test_the_gate_has_the_core_and_the_tests_of_the_last_change_within_its_time(changed, test):
    affected = affected_by([[changed], ["src/manyhands/tasks/task.py"]], SECONDS)
    chosen = gate(affected, USUAL)
    assert {*CORE, f"tests/{test}"} <= set(chosen)
    assert suite.MINUTES - 1 < minutes_of(chosen) <= suite.MINUTES * selection.LONGEST_FILE


def test_a_long_file_that_the_last_commit_has_edited_comes_before_short_ones():
    edited = "tests/ordinary/test_keras.py"
    earlier = [[f"tests/{short}"] for short in ("test_packaging.py", "utils/config/test_units.py")]
    affected = affected_by([[edited], *earlier], SECONDS)
    assert affected[0] == edited
    assert edited in gate(affected, USUAL)


def test_every_gate_has_the_unusual_programs_and_keeps_its_time():
    assert len(UNUSUAL) > 10
    for number in range(TURNS):
        chosen = busy_gate(number)
        assert {*CORE, *UNUSUAL} <= set(chosen)
        assert len(chosen) == len(set(chosen))
        assert sum(map(SECONDS.get, chosen)) <= 60 * suite.MINUTES * PROCESSES


def test_the_rotation_and_the_changes_each_get_a_fair_share_of_the_time():
    whole = 60 * suite.MINUTES * PROCESSES
    fixed = sum(map(SECONDS.get, CORE + UNUSUAL))
    turn = (sum(SECONDS.values()) - fixed) / TURNS
    assert turn > whole / 5
    assert whole - fixed - turn > whole / 5


@pytest.mark.parametrize("gap", [1, 30])
def test_every_file_runs_in_one_lap_even_if_the_changes_want_all_the_time(gap):
    lap = range(2600, 2600 + gap * TURNS, gap)
    assert {file for number in lap for file in busy_gate(number)} == set(SECONDS)


def test_time_that_is_left_goes_to_other_files_with_each_commit():
    assert gate(number=1) == gate(number=1) != gate(number=2)
    assert minutes_of(gate(number=1)) > suite.MINUTES - 1


def test_the_tables_name_only_what_exists():
    for folder, table in ((selection.PACKAGE, selection.ALSO_TESTED_IN), ("", selection.TESTED_IN)):
        for source, tests in table.items():
            assert (ROOT / folder / source).exists()
            for start in tests.split():
                assert any(file.startswith(f"tests/{start}") for file in SECONDS), start


@pytest.fixture
def repository(tmp_path, monkeypatch):
    monkeypatch.setattr(suite, "ROOT", tmp_path)
    suite.git("init", "--initial-branch=main")


def commit(name):
    (suite.ROOT / name).write_text(name)
    suite.git("add", name)
    suite.git("-c", "user.name=A", "-c", "user.email=a@example.org", "commit", "--no-gpg-sign", "-m", name)


@pytest.mark.slow
def test_a_commit_is_counted_and_a_shallow_clone_takes_its_date(repository, tmp_path, monkeypatch):
    for name, date in (("first", 1_800_000_000), ("second", 1_800_090_000)):
        monkeypatch.setenv("GIT_COMMITTER_DATE", f"{date} +0000")
        commit(name)
    assert suite.number_of_commit() == 2
    suite.git("clone", "--depth=1", tmp_path.as_uri(), "shallow")
    monkeypatch.setattr(suite, "ROOT", tmp_path / "shallow")
    assert suite.number_of_commit() == 1_800_090_000
    assert suite.recent_commits() == [[]]


@pytest.mark.slow
def test_the_gate_prints_its_share_and_a_command_that_repeats_its_choice(repository, monkeypatch, capsys):
    def run_gate(*arguments):
        chosen = []
        monkeypatch.setattr(sys, "argv", list(arguments))
        monkeypatch.setattr(suite, "run", lambda files, *_: chosen.extend(files))
        suite.main()
        return chosen, capsys.readouterr().out

    commit("first")
    chosen, printed = run_gate("suite.py", "gate", "--minutes", "7")
    share = 100 * sum(map(SECONDS.get, chosen)) / sum(SECONDS.values())
    assert printed.startswith(f"Chosen: {len(chosen)} of {len(SECONDS)} test files, with {share:.1f} % of the suite's")
    commit("second")
    assert run_gate("suite.py", "gate", "--minutes", "7")[0] != chosen
    assert run_gate(*printed.rpartition(": python ")[2].split())[0] == chosen


@pytest.mark.slow
def test_changes_include_new_staged_and_deleted_files_but_not_those_of_another_branch(repository, tmp_path):
    commit("first")
    commit("on main")
    suite.git("checkout", "-b", "mine", "HEAD~")
    commit("Übung 1")
    suite.git("mv", "first", "moved")
    (tmp_path / "new").touch()
    assert suite.changes_since("HEAD") == ["first", "moved", "new"]
    assert set(suite.changes_since("main")) == {"first", "moved", "new", "Übung 1"}
    assert suite.recent_commits() == [["Übung 1"], []]


@pytest.mark.slow
def test_a_run_stores_the_durations_of_its_files_unless_it_fails(tmp_path, monkeypatch):
    (tmp_path / "tests").mkdir()
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "tests/test_good.py").write_text("def test(): pass")
    (tmp_path / "tests/test_bad.py").write_text("def test(): assert False")
    file = tmp_path / "durations.json"
    file.write_text(json.dumps({"tests/test_bad.py": 5000, "tests/test_gone.py": 5}))
    monkeypatch.setattr(suite, "ROOT", tmp_path)
    assert suite.run(["tests/test_good.py"], ["-n0"], file) == 0
    assert suite.run(["tests/test_bad.py"], ["-n0"], file) == 1
    stored = json.loads(file.read_text())
    assert stored.keys() == {"tests/test_bad.py", "tests/test_good.py"}
    assert stored["tests/test_bad.py"] == 5000


def test_a_failure_is_passed_on_and_the_end_names_what_did_not_fit(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["suite.py", "changed", "--minutes", "1"])
    monkeypatch.setattr(selection, "durations", lambda: {"tests/test_lab.py": 5, "tests/test_build.py": 540})
    monkeypatch.setattr(suite, "changes_since", lambda commit: ["tests/test_lab.py", "hatch_build.py"])
    monkeypatch.setattr(suite, "run", lambda *_: 1)
    assert suite.main() == 1
    printed = capsys.readouterr().out
    assert printed.startswith("Chosen: 1 of 2 test files, with 0.9 % of the suite's time.")
    assert "Left out: the other 1, which take 3 minutes." in printed
    assert printed.endswith('-m "slow or not slow" tests/test_build.py\n')
