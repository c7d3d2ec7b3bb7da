"""Runs the examples and the manual of the previous release with its own package and with today's, and compares them.

A difference fails unless `CORRECTED` lists it, and so does an entry there that no longer occurs.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from comparison import differences, verdict

PREVIOUS = "550d50e0"
"""the tag or the commit of the previous release"""
CORRECTED = {
    "how-to/privacy #1: fails with today's package": "a private run on a table needs a public schema",
    "how-to/sites #3: fails with today's package": "the words of a site's table leave only with its consent",
    "tutorials/real-sites #3: fails with today's package": "the same consent",
    "reference/strategies/model-parallel #1: trainings": "a divided model's baseline has its whole batch",
    "reference/strategies/model-parallel #1: runs/compare/all-reduce-x4-seed0: seconds": (
        "simulated workers hide communication only if real workers can"
    ),
}
"""by the name of a difference, in which * stands for anything: why today's result is the right one"""

ROOT = Path(__file__).resolve().parents[2]
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "COLUMNS": "80",
    "MANYHANDS_STATUS": "0",  # the status line depends on the machine's speed
    "PYTHONWARNINGS": "default::DeprecationWarning",
    "HF_HUB_OFFLINE": "1",
}
NOT_COMPARED = """Not compared:
  wording, reports and measured times. Warnings are compared by their number
  what a snippet prints, and the files of a run besides its history and its weights, such as evaluation.json
  the answers of commands that store no run, such as plan and evaluate. They must only succeed"""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", nargs="*", help="only these, such as how-to/resume or examples/oort.py")
    parser.add_argument("--keep", metavar="FOLDER", type=Path, help="work here, and reuse the release's results")
    options = parser.parse_args()
    with TemporaryDirectory() as scratch:
        folder = (options.keep or Path(scratch, "work")).resolve()
        release, today = folder / PREVIOUS, folder / "today"
        if not release.exists():
            unpack_release(release)
        copy_with_todays_package(release, today)
        recorders = [start_recorder(tree, options.programs, scratch) for tree in (release, today)]
        statuses = [recorder.wait() for recorder in recorders]
        if any(statuses):
            return 1
        before, now = (read_records(tree, options.programs) for tree in (release, today))

    print(*left_out(before), NOT_COMPARED, counts(before), sep="\n")
    names = [name for name in CORRECTED if name.partition(" #")[0] in before] if options.programs else CORRECTED
    lines, has_passed = verdict(differences(before, now), {name: CORRECTED[name] for name in names})
    print(*lines, sep="\n")
    return 0 if has_passed else 1


def unpack_release(tree: Path) -> None:
    """Take the release from git, and compile its kernels."""
    archive = subprocess.run(["git", "archive", PREVIOUS], cwd=ROOT, stdout=subprocess.PIPE)
    if archive.returncode:
        sys.exit(f"this clone lacks the release {PREVIOUS}. If it is shallow, run git fetch --unshallow")
    unfinished = tree.with_name("unfinished")
    unfinished.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=unfinished, check=True)
    subprocess.run([sys.executable, "hatch_build.py"], cwd=unfinished, check=True)
    unfinished.rename(tree)


def copy_with_todays_package(release: Path, tree: Path) -> None:
    shutil.rmtree(tree, ignore_errors=True)
    shutil.copytree(release, tree, ignore=shutil.ignore_patterns("src", "records", "__pycache__"))
    (tree / "src").symlink_to(ROOT / "src")


def start_recorder(tree: Path, programs: list[str], scratch: str) -> subprocess.Popen:
    """Start ``record.py`` with the package and the helpers of a tree, and without any downloaded dataset."""
    paths = os.pathsep.join(str(tree / folder) for folder in ("src", "tests", "tests/docs"))
    folders = {"PYTHONPATH": paths, "TMPDIR": scratch, "MANYHANDS_DATA": scratch, "KERAS_HOME": scratch}
    command = [sys.executable, Path(__file__).resolve().with_name("record.py"), tree / "records", *programs]
    return subprocess.Popen(command, cwd=scratch, env=os.environ | ENVIRONMENT | folders)


def read_records(tree: Path, programs: list[str]) -> dict[str, dict]:
    records = [json.loads(file.read_text()) for file in sorted(tree.glob("records/*.json"))]
    return {record["name"]: record for record in records if not programs or record["name"] in programs}


def left_out(records: dict[str, dict]) -> list[str]:
    """Return a heading, and for each reason a line with the programs that it concerns."""
    programs_by_reason = {}
    for name, record in records.items():
        for reason in record["left_out"]:
            programs_by_reason.setdefault(reason, []).append(name)
    lines = [f"  {len(names)} × {why}: {', '.join(dict.fromkeys(names))}" for why, names in programs_by_reason.items()]
    return ["Commands and blocks that are left out:", *sorted(lines, key=lambda line: line.partition("×")[2])]


def counts(records: dict[str, dict]) -> str:
    steps = [step for record in records.values() for step in record["steps"]]
    programs = sum(bool(record["steps"]) for record in records.values())
    commands, runs, warnings = (sum(len(step[key]) for step in steps) for key in ("commands", "runs", "warnings"))
    return (
        f"Compared with {PREVIOUS}: {programs} pages and examples, {commands} commands and snippets, "
        f"{runs} trainings, {warnings} printed warnings."
    )


if __name__ == "__main__":
    sys.exit(main())
