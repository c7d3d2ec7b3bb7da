"""Runs a selection of the files of tests, each with its fast and its slow cases. Other options go to pytest.

changed   the tests of the changes in the working tree
core      the fixed core, and the unusual programs
gate      these, the tests of the last commits, and the commit's turn of a rotation through all others
tests-N   one part of all tests
parts     only prints the names of these parts
"""

import argparse
import json
import shlex
import subprocess
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory
from xml.etree import ElementTree

import selection
from selection import PROCESSES, ROOT

MINUTES = 6
"""of the gate's twenty. Its other stages take ten, and the speed of a machine varies"""
RECENT_COMMITS = 20
"""A clone cannot know which of its commits have passed the gate, so this many count as new."""


def main() -> int:
    seconds = selection.durations()
    parts = {f"tests-{number}": files for number, files in enumerate(selection.parts(seconds), 1)}
    options, for_pytest = _parser(list(parts)).parse_known_args()
    if options.which == "parts":
        print(*parts)
        return 0

    affected, closing_lines = [], []
    if options.which == "changed":
        affected = selection.affected_by([changes_since(options.since or "HEAD")], seconds)
        chosen = selection.fitting(affected, seconds, options.minutes)
    elif options.which == "gate":
        commits = [changes_since(options.since)] if options.since else recent_commits()
        affected = selection.affected_by(commits, seconds)
        number = number_of_commit() if options.number is None else options.number
        chosen = selection.for_the_gate(affected, seconds, options.minutes, number)
        closing_lines.append(how_to_repeat(number, options))
    elif options.which == "core":
        chosen = [*selection.CORE, *selection.UNUSUAL]
    else:
        chosen = parts[options.which]

    if options.list:
        sys.stdout.write("".join(f"{file}\n" for file in chosen))
        return 0
    status = int(bool(affected))  # it is no success if none of them fits
    if chosen:  # without files, pytest would run all
        longest_first = sorted(chosen, key=seconds.get, reverse=True)  # so that the processes end together
        status = run(longest_first, for_pytest, options.store_durations)
    print(summary(chosen, affected, seconds), *closing_lines, sep="\n")
    return status


def _parser(parts: list[str]) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
    )
    parser.add_argument("which", choices=["changed", "core", "gate", *parts, "parts"])
    parser.add_argument("--since", metavar="COMMIT", help="the changes are all since you branched from this commit")
    parser.add_argument("--minutes", type=float, default=MINUTES, help="the limit on two cores (default: %(default)s)")
    parser.add_argument("--number", type=int, help="the gate's place in its rotation (default: the commit's number)")
    parser.add_argument("--list", action="store_true", help="only print the files")
    parser.add_argument("--store-durations", metavar="FILE", type=Path, help="update this file if the tests pass")
    return parser


def git(*words: str) -> str:
    try:
        return subprocess.check_output(["git", "-c", "core.quotePath=false", *words], cwd=ROOT, encoding="utf-8")
    except (OSError, subprocess.CalledProcessError):
        sys.exit(f"git {shlex.join(words)} has failed, so the changes are unknown")


def changes_since(commit: str) -> list[str]:
    """The paths that have changed, whether committed, staged, edited or new."""
    tracked = git("diff", "--name-only", "--no-renames", "--merge-base", commit, "--")
    return (tracked + git("ls-files", "--others", "--exclude-standard")).splitlines()


def recent_commits() -> list[list[str]]:
    """The paths that each has changed, the newest first. A merge has those of its branch.

    The oldest commit of a shallow clone has none, because git would list all files.
    """
    options = [f"-{RECENT_COMMITS}", "--first-parent", "--name-only", "--no-renames", "--format=%x00"]
    log = git("-c", "log.showRoot=false", "log", *options)
    return [commit.strip().splitlines() for commit in log.split("\0")[1:]]


def number_of_commit() -> int:
    """Return the number that decides the turn of the rotation. A shallow clone cannot count, and takes the date."""
    if git("rev-parse", "--is-shallow-repository").strip() == "true":
        return int(git("log", "-1", "--format=%ct"))
    return int(git("rev-list", "--count", "HEAD"))


def run(files: list[str], for_pytest: list[str], durations: Path | None) -> int:
    with TemporaryDirectory() as folder:
        results = Path(folder, "results.xml")
        command = [sys.executable, "-m", "pytest", "-m", "slow or not slow", f"--junitxml={results}"]
        command += [f"-n{PROCESSES}", "--dist=loadfile", "--no-loadscope-reorder"]
        status = subprocess.call([*command, *files, *for_pytest], cwd=ROOT)
        if durations and status == 0:
            store_durations(results, durations)
    return status


def store_durations(results: Path, file: Path) -> None:
    """Update the durations from pytest's JUnit report, and forget the files that are gone."""
    measured = Counter()
    for case in ElementTree.parse(results).iter("testcase"):
        module = case.get("classname").partition(".Test")[0]
        measured[module.replace(".", "/") + ".py"] += float(case.get("time"))
    seconds = json.loads(file.read_text(encoding="utf-8")) | measured
    rounded = {test: max(1, round(seconds[test])) for test in sorted(seconds) if (ROOT / test).exists()}
    file.write_text(json.dumps(rounded, indent=0) + "\n", encoding="utf-8")


def summary(chosen: list[str], affected: list[str], seconds: dict[str, float]) -> str:
    if not chosen and not affected:
        return "No tests are known for the changes, if any. To include the commits of your branch, add --since main."
    left_out = [file for file in seconds if file not in chosen]
    minutes = sum(map(seconds.get, left_out)) / PROCESSES / 60
    folders = Counter(Path(*Path(file).parent.parts[:2]).name for file in left_out)
    share = sum(map(seconds.get, chosen)) / sum(seconds.values())
    lines = [
        f"Chosen: {len(chosen)} of {len(seconds)} test files, with {100 * share:.1f} % of the suite's time.",
        f"Left out: the other {len(left_out)}, which take {minutes:.0f} minutes. To run all: .ci/run full",
        "By folder: " + ", ".join(f"{folder} {count}" for folder, count in folders.most_common()),
    ]
    if missed := [file for file in affected if file not in chosen]:
        lines.append(f"The changes affect {len(missed)} of them. To run the closest:")
        lines.append(f'pytest -n {PROCESSES} -m "slow or not slow" {" ".join(missed[:10])}')
    return "\n".join(lines)


def how_to_repeat(number: int, options: argparse.Namespace) -> str:
    command = ["python", "tests/suite.py", "gate", "--number", str(number)]
    if options.since:
        command += ["--since", options.since]
    if options.minutes != MINUTES:
        command += ["--minutes", f"{options.minutes:g}"]
    turn = f"This was turn {number % selection.TURNS + 1} of {selection.TURNS}."
    return f"{turn} To repeat the choice at commit {git('rev-parse', '--short', 'HEAD').strip()}: {shlex.join(command)}"


if __name__ == "__main__":
    sys.exit(main())
