"""Which files of tests suit a change, and fit into a time. `suite` runs them.

Only whole files are chosen, because their cases share costly fixtures. No clock is read: the choice depends on the
changes, the commit's number and ``durations.json``. Paths are relative to the repository, with forward slashes.
"""

import json
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import cache
from math import ceil, sqrt
from pathlib import Path, PurePosixPath

ROOT = Path(__file__).parents[1]
DURATIONS = ROOT / "tests" / "durations.json"
"""the seconds of each file, with its fixtures, while `PROCESSES` files share two cores"""
PROCESSES = 3
"""They keep two cores busy, because many tests wait for other programs."""
NEW_FILE_SECONDS = 150
"""for a file that was never timed. It is that of a long one, so that new files cannot make the gate overrun"""
PART_MINUTES = 25
"""of the tests in one part of a full run. That leaves time for the installation, and for slower machines"""
LONGEST_FILE = 1.2
"""as a share of the time. It starts first, and runs faster once the others have ended"""
TURNS = 53
"""of the rotation, one for each commit. It is prime, so a gate that runs only on every tenth commit, say, meets all"""

CORE = (
    "tests/golden/test_histories.py",
    "tests/test_main_jobs.py",
    "tests/conformance/test_killed.py",
    "tests/integrations/test_entrances.py",
    "tests/report/test_pdf.py",
)
"""It follows the fast tests, which compare more strategies with real processes, and resume runs of old releases."""
UNUSUAL = tuple(sorted(file.relative_to(ROOT).as_posix() for file in ROOT.glob("tests/unusual/test_*.py")))
"""the right but unusual programs, which every gate runs"""
PACKAGE = "src/manyhands/"
ALSO_TESTED_IN = {
    "__init__.py": "test_public_surface test_lazy_imports",
    "__main__.py": "cli/test_main",
    "advice/": "cli/test_advise cli/test_plan cli/test_predict",
    "cli/": "studies/ test_bad_ test_advice_works test_wrong_input",
    "clusters/": "conformance/",
    "clusters/launch/": "cli/test_launch clusters/test_launch docs/test_two_machines",
    "clusters/processes/": "own_loop/",
    "lab.py": "conformance/",
    "learner/": "ordinary/",
    "learner/parallel/": "conformance/test_divided conformance/test_layouts test_divided_input",
    "nodes/": "conformance/ references/ own_methods/",
    "optim/": "ordinary/test_optimizers",
    "own_loop/": "integrations/ stored/test_scripts",
    "plugins/keras/": "ordinary/test_keras own_loop/test_keras",
    "plugins/kernels/": "ordinary/ conformance/test_native_kernels test_build updates/test_eden_codes",
    "plugins/rl/": "conformance/test_acting",
    "report/": "cli/test_report cli/test_compare test_names_stay_text test_run_summary",
    "runs/": "stored/",
    "strategies/": "conformance/ references/ own_methods/",
    "studies/": "cli/test_compare cli/test_bench",
    "studies/conformance/": "own_methods/ conformance/test_subclasses",
    "tasks/": "ordinary/",
    "trainer/": "conformance/ ordinary/ test_lab",
    "updates/": "conformance/ references/",
    "utils/": "test_bad_input",
    "utils/system/": "clusters/processes/",
}
"""by the start of a path in the package: the starts of paths in ``tests/``, apart from the folder that mirrors it.

Imports alone would miss subprocesses and plug-ins.
"""
TESTED_IN = {
    ".github/": "test_readme",
    "CHANGELOG.md": "docs/test_links",
    "CONTRIBUTING.md": "docs/test_blocks docs/test_links",
    "README.md": "docs/test_blocks docs/test_links docs/test_pages_of_studies test_readme",
    "benchmarks/": "test_benchmarks test_gpu_benchmark test_gpu_benchmark_launch test_worth",
    "constraints.txt": "test_packaging",
    "docs/": "docs/",
    "examples/": "examples/ own_methods/test_examples",
    "hatch_build.py": "test_build",
    "notebooks/": "test_lessons",
    "pyproject.toml": "test_packaging test_build",
    "references/": "references/",
    "studies/": "studies/test_published studies/test_reproduction",
    "tests/conftest.py": "test_helpers test_main_jobs",
    "tests/durations.json": "test_suite",
    "tests/tiers.py": "test_missing_libraries",
}
"""the same for the rest of the repository"""


def durations() -> dict[str, float]:
    """The seconds of all files of tests, in the order of their paths."""
    stored = json.loads(DURATIONS.read_text(encoding="utf-8"))
    files = sorted(file.relative_to(ROOT).as_posix() for file in ROOT.glob("tests/**/test_*.py"))
    return {file: stored.get(file, NEW_FILE_SECONDS) for file in files}


def parts(seconds: dict[str, float]) -> list[list[str]]:
    """Divide all files into the parts of a full run."""
    return _divided(seconds, ceil(sum(seconds.values()) / (60 * PART_MINUTES * PROCESSES)))


def turns(seconds: dict[str, float]) -> list[list[str]]:
    """Divide the files into the turns of the rotation, apart from those that the gate has anyway."""
    return _divided({file: length for file, length in seconds.items() if file not in CORE + UNUSUAL}, TURNS)


def _divided(seconds: dict[str, float], count: int) -> list[list[str]]:
    """Make groups of about equal length. Neighbours stay together, so a new file moves few others."""
    total = sum(seconds.values())
    groups = [[] for _ in range(count)]
    start = 0.0
    for file, length in seconds.items():
        middle = start + length / 2
        groups[int(count * middle / total)].append(file)
        start += length
    return groups


def for_the_gate(affected: Sequence[str], seconds: dict[str, float], minutes: float, number: int) -> list[str]:
    """Choose the files for the commit with this number. The unusual programs and its turn run in any case.

    The core gives way only to the most useful of the affected files. Time that the others leave goes to the turns on
    the far side of the rotation, which the next commits will not run.
    """
    rotation = turns(seconds)
    further = [file for step in range(TURNS) for file in rotation[(number + TURNS // 2 + step) % TURNS]]
    wanted = [*affected[:1], *CORE, *affected, *further]
    return fitting(wanted, seconds, minutes, required=[*UNUSUAL, *rotation[number % TURNS]])


def fitting(
    wanted: Iterable[str], seconds: dict[str, float], minutes: float, required: Sequence[str] = ()
) -> list[str]:
    """The required files, and each wanted one that still fits. One process runs a whole file."""
    chosen = list(required)
    left = 60 * minutes * PROCESSES - sum(seconds[file] for file in chosen)
    for file in wanted:
        if file not in chosen and seconds[file] <= min(left, LONGEST_FILE * 60 * minutes):
            chosen.append(file)
            left -= seconds[file]
    return chosen


def affected_by(commits: Sequence[Sequence[str]], seconds: dict[str, float]) -> list[str]:
    """The files that test these changes, the most useful first. ``commits``: the paths of each, the newest first.

    Each commit divides its weight among its tests, so a broad one does not crowd out the others. The exponents are
    those that most often chose the tests of this project's past fixes. Tests that the newest commit has edited come
    first, however long they take.
    """
    relevance = Counter()
    for age, paths in enumerate(commits, 1):
        weights = +Counter({file: max((closeness(path, file) for path in paths), default=0) ** 4 for file in seconds})
        total = weights.total()
        for file, weight in weights.items():
            relevance[file] = max(relevance[file], weight / total / age)
    edited = commits[0] if commits else ()
    return sorted(relevance, key=lambda file: (file in edited, relevance[file] / sqrt(seconds[file])), reverse=True)


def closeness(changed: str, test: str) -> int:
    """How directly a file of tests checks a changed file; 0 if nothing says that it does."""
    if changed == test:
        return 14
    path = PurePosixPath(changed.replace("-", "_"))
    is_in_own_folder = test.startswith(_own_tests(changed))
    is_in_table = test.startswith(_look_up(ALSO_TESTED_IN, changed, below=PACKAGE))
    topic = PurePosixPath(test).stem
    is_namesake = (is_in_own_folder or is_in_table) and (path.stem in topic or topic == f"test_{path.parent.name}")
    is_imported = not _imports(test).isdisjoint(_module_names(changed))
    return 4 * is_in_own_folder + 3 * is_in_table + 4 * is_namesake + 2 * is_imported


@cache
def _own_tests(changed: str) -> tuple[str, ...]:
    """The starts of the paths of a file's own tests. For the package, that is the nearest folder that mirrors it."""
    path = PurePosixPath(changed.replace(PACKAGE, "tests/"))
    if not path.is_relative_to("tests"):
        return _look_up(TESTED_IN, changed)
    if changed.startswith("tests/") and path.name.startswith("test_"):
        return ()
    for folder in path.parents[:-2]:  # tests/ itself mirrors nothing
        if any((ROOT / folder).glob("test_*.py")):
            return (f"{folder}/test_",)
    return (f"tests/test_{path.stem}.py", *_look_up(TESTED_IN, changed))


def _look_up(table: dict[str, str], changed: str, below: str = "") -> tuple[str, ...]:
    rows = [tests for start, tests in table.items() if changed.startswith(below + start)]
    return tuple(f"tests/{start}" for row in rows for start in row.split())


def _module_names(path: str) -> set[str]:
    """The names under which a test could import or list a file. Helpers are found in their own folders."""
    if path.startswith("docs/") and path.endswith(".md"):
        return {path.removeprefix("docs/").removesuffix(".md")}
    if not path.endswith(".py"):
        return set()
    words = path.removesuffix(".py").removesuffix("/__init__").split("/")
    if path.startswith(PACKAGE):
        return {".".join(words[1:])}
    return {".".join(words[1:]), words[-1]}


@cache
def _imports(test: str) -> set[str]:
    """The modules that a file imports, also in the texts of its scripts, and the pages that it lists."""
    text = (ROOT / test).read_text(encoding="utf-8")
    modules = set(re.findall(r"^ *(?:import|from) \.?([\w.]+)", text, re.MULTILINE))
    for package, names in re.findall(r"from ([\w.]+) import (.+)", text):
        modules.update(f"{package}.{name}".lstrip(".") for name in names.split(", "))
    return modules | set(re.findall(r'"([\w-]+/[\w/-]+)"', text))
