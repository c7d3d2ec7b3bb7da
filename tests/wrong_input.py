"""Looks for wrong input that does not end in one clear line and exit status 2, before any work starts.

It gives every option of every command, and every value in every file of a run's and a study's folder, wrong values.
Options are found in the commands themselves, so new ones are covered too. To try some of the cases, or without
``--cases`` all of them, which takes hours:

    python tests/wrong_input.py --cases 2000

``tests/cli/test_wrong_input.py`` tries a few. ``--accepted`` also prints what was accepted: read it, and see that it is
valid.
"""

import argparse
import contextlib
import io
import itertools
import json
import pkgutil
import random
import shutil
import signal
import tempfile
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import MISSING, fields
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints
from unittest import mock

from briefed import without_summary
from manyhands.cli import bench, main
from manyhands.cli.parser import flags
from manyhands.strategies import STRATEGIES
from manyhands.utils.config.options import alternatives
from manyhands.utils.config.values import is_value

SMALL = ["--task", "mnist-mini/logistic", "--samples", "60", "--batch-size", "10", "--epochs", "1"]
START: dict[str, list[str]] = {
    "train": [*SMALL, "--out", "out"],
    "compare": [*SMALL, "--strategy", "all-reduce", "--cluster", "simulated", "--out", "out"],
    "predict": [*SMALL, "--strategy", "all-reduce", "--workers", "2", "--out", "out"],
    "advise": ["--task", "mnist-mini/logistic", "--samples", "60", "--strategy", "all-reduce", "--out", "out"],
    "calibrate": ["--task", "mnist-mini/logistic", "--out", "out"],
    "evaluate": ["run"],
    "report": ["run", "--out", "out.html"],
    "export": ["run"],
    "retime": ["run", "--out", "out"],
    "bench communication": ["--out", "out"],
    "bench batch-size": ["--task", "mnist-mini/logistic", "--out", "out"],
    "bench scaling": ["--task", "mnist-mini/logistic", "--out", "out"],
    "bench large-batch": ["--task", "mnist-mini/logistic", "--samples", "60", "--out", "out"],
    "validate": ["--out", "out"],
    "plan": ["--model", "gpt2", "--per-host", "2", "--out", "out"],
    "ui": ["--no-browser"],
}
"""a valid command line for each command, to which one wrong option is added; commands that are not here need none"""
WORK = (
    "manyhands.clusters.processes.start.pool.ProcessPool.__init__",
    "manyhands.studies.bench.results.bench_folder",
    "manyhands.report.live.server.serve",
    "manyhands.plugins.zoo.datasets.registry.fetch",
)
"""what takes long: a command that gets there has accepted its options"""
TRAINING = (
    "manyhands.clusters.simulated.simulation:Simulation.run",
    "manyhands.studies.bench.noise_scale:train_reference",
)
"""as above, but the work begins, so that options are found that only seem valid"""
PATIENCE = 30
"""seconds that a command may take to refuse its options"""
NUMBERS = ["nan", "inf", "-inf", "-1", "0", "-0.5", "0.5", "1000", "99999999", "1e30", "1e400", "1e-320", "1_0", "1e3"]
NUMBERS += ["9" * 30, "9" * 5000]
WORDS = ["", " ", "x", "-", ":", "=", ",", "+", "a:b", "0:0", "-1:2", "x" * 300, "\0", "é\ud800", "{}", "%s", "[red]"]
PATHS = ["nowhere", "nowhere/x.json", "run", "run/run.json", "empty", "/dev/null", "/", ".", "x.py:y", "broken.py"]


INTERNAL = ("Traceback", "<class", "object at 0x", "NoneType", "KeyError", "TypeError", "AttributeError", "[Errno")
"""what has no place in an error for users"""


class Started(BaseException):
    """The command has accepted its options."""


class Hung(BaseException):
    """The command neither refuses its options nor begins."""


class Case(NamedTuple):
    command: list[str]
    about: str


# ---- command lines


class Option(NamedTuple):
    command: str
    words: tuple[str, ...]
    """that choose the kind to which the option belongs, such as ``--strategy gossip``"""
    flag: str
    """empty for an argument without a name"""
    kind: Any


def commands() -> Iterator[str]:
    for command in main.COMMANDS:
        yield from (f"bench {kind}" for kind in bench.KINDS) if command == "bench" else (command,)


def options(command: str, words: tuple[str, ...] = ()) -> list[Option]:
    """The options of a command, with those of every strategy, cluster and optimizer."""
    found: list[Option] = []
    axes: dict[str, Any] = {}

    class Noting:
        def _option(self, group: Any, option: Any, word: str) -> Any:
            found.append(Option(command, words, option.flag, str if option.components else option.kind))
            if option.components:
                axes[option.flag] = list(option.components)
            return super()._option(group, option, word)

        def _argument(self, option: Any) -> Any:
            found.append(Option(command, words, "", option.kind))
            return super()._argument(option)

        def read(self) -> Any:
            raise Started

    readers = {name: type(name, (Noting, getattr(flags, name)), {}) for name in ("Reader", "ListReader")}
    with mock.patch.multiple(flags, **readers), contextlib.suppress(Started):
        main.main([*command.split(), *words])
    if not words:
        for flag, kinds in axes.items():
            own = (option for kind in kinds for option in options(command, (flag, kind)))
            found += [option for option in own if option.flag.startswith(f"{flag}.")]
    return list(dict.fromkeys(found))


@cache
def wrong(kind: Any) -> tuple[str, ...]:
    """Texts that are wrong for this type, or nearly so."""
    if get_origin(kind) is tuple:
        return wrong(get_args(kind)[0])
    texts = []
    for part in alternatives(kind):
        if is_value(part):
            texts += [text for member in part.family.values() for text in _members(member)]
        elif part is Path:
            texts += PATHS
        elif part is str:
            texts += [*PATHS, "x/y:z=1", "mnist-mini/resnet18:width=99999999", "1Gbit/s,", "-5ms", "1e999Gbit/s"]
            texts += ["0:2+0:3", "mnist-mini/lenet5:width=1"]
    return tuple(dict.fromkeys([*NUMBERS, *WORDS, *texts]))


def _members(member: Any) -> Iterator[str]:
    """The text of a member with one wrong field; the others have a usual value."""
    hints = get_type_hints(member)
    usual = {part.name: "1" for part in fields(member) if part.default is MISSING}
    yield f"{member.name}:1,1,1,1,1,1"
    yield f"{member.name}:x=1"
    for part in fields(member):
        for text in wrong(hints[part.name])[:40]:
            yield f"{member.name}:{','.join(f'{key}={value}' for key, value in (usual | {part.name: text}).items())}"


def command_lines() -> Iterator[Case]:
    """Every option of every command with every wrong value."""
    for command in commands():
        for option in options(command):
            start = [*command.split(), *START.get(command, []), *option.words]
            if option.kind is bool:
                yield Case([*start, f"{option.flag}=x"], option.flag)
                continue
            texts = list(wrong(option.kind))
            if option.flag == "--strategy":  # elsewhere than in train, its options follow its name
                texts += [text for strategy in STRATEGIES.values() for text in _members(strategy)]
            for text in texts:
                yield Case([*start, *([f"{option.flag}={text}"] if option.flag else ["--", text])], option.flag)
            if option.flag:
                yield Case([*start, option.flag], option.flag)


# ---- files

STUDY = ["compare", *SMALL, "--strategy", "gossip", "--workers", "2", "--cluster", "simulated", "--out", "study"]
READERS = {
    "run": (
        "report run --out out.html",
        "train --resume run",
        "train --from run --out out",
        "train --replay run --out out",
        "evaluate run",
        "retime run --out out",
        "export run",
    ),
    "study": ("report study --out out.html", "export study", "compare study"),
}
"""the commands that read a folder; ``compare study`` stands for the command that made it"""
BROKEN: list[bytes | None] = [None, b"", b"{", b"null", b"3", b"[]", b"{}", b"\xff\x00" * 50, b"[" * 100_000, b'"x"\n']
"""contents of a whole file; None: the file is missing"""
VALUES = [
    None,
    True,
    -1,
    0,
    3,
    1.5,
    10**30,
    10**400,
    float("inf"),
    float("nan"),
    "",
    "x",
    "../x",
    [],
    [3],
    {},
    {"x": 1},
]


def make_folders() -> None:
    """A run that stopped, a study, and a few files that are not what they should be."""
    for argv in (["train", *SMALL, "--out", "run"], STUDY):
        assert main.main([*argv, "--quiet"]) == 0
    record = json.loads(Path("run/run.json").read_text())
    Path("run/run.json").write_text(json.dumps(record | {"status": "stopped"}))
    Path("empty").mkdir()
    Path("broken.py").write_text("raise SystemExit\n")


def damaged_files() -> Iterator[Case]:
    """Every file of both folders with wrong content, and every value in its JSON replaced or removed.

    The first word of a case is the file, the second its content.
    """
    for folder, readers in READERS.items():
        for file in sorted(path for path in Path(folder).rglob("*") if path.is_file()):
            contents = [*BROKEN, *(_edits(file) if file.suffix in (".json", ".jsonl") else ())]
            for content, reader in itertools.product(contents, readers):
                yield Case([str(file), content, *reader.split()], str(file))  # type: ignore[list-item]


def _edits(file: Path) -> Iterator[bytes]:
    lines = file.read_text().splitlines() if file.suffix == ".jsonl" else [file.read_text()]
    for place in {0, len(lines) - 1}:
        for edited in _edited(json.loads(lines[place])):
            yield "\n".join([*lines[:place], json.dumps(edited), *lines[place + 1 :], ""]).encode()


def _edited(value: Any) -> Iterator[Any]:
    """The value with one part replaced, or removed; of long lists only the first or the last element."""
    if isinstance(value, dict):
        for key, part in value.items():
            rest = {other: own for other, own in value.items() if other != key}
            yield rest
            yield from ({**value, key: edited} for edited in _edited(part))
    elif isinstance(value, list) and value:
        yield value[1:]
        for place in {0, len(value) - 1}:
            yield from ([*value[:place], edited, *value[place + 1 :]] for edited in _edited(value[place]))
    yield from (other for other in VALUES if type(other) is not type(value) or other != value)


# ---- judging


def judge(argv: Sequence[str]) -> str:
    """``refused`` or ``accepted``, or what is wrong with how the command ended."""
    before = set(Path().iterdir())
    out, err, started = io.StringIO(), io.StringIO(), False

    def begin(*_: Any, **__: Any) -> None:
        raise Started

    def stop(*_: Any) -> None:
        raise Started if started else Hung

    def training(real: Callable[..., Any]) -> Callable[..., Any]:
        def run(*words: Any, **named: Any) -> Any:
            nonlocal started
            started = True
            signal.setitimer(signal.ITIMER_REAL, 1)
            return real(*words, **named)

        return run

    with contextlib.ExitStack() as stack:
        for name in WORK:
            stack.enter_context(mock.patch(name, begin))
        for name in TRAINING:
            stack.enter_context(mock.patch(name.replace(":", "."), training(pkgutil.resolve_name(name))))
        stack.enter_context(contextlib.redirect_stdout(out))
        stack.enter_context(contextlib.redirect_stderr(err))
        previous = signal.signal(signal.SIGALRM, stop)
        signal.setitimer(signal.ITIMER_REAL, PATIENCE)
        try:
            status = main.main(argv)
        except Started:
            return "accepted"
        except Hung:
            return f"not refused within {PATIENCE} s"
        except BaseException as error:
            last = traceback.extract_tb(error.__traceback__)[-1]
            return f"{type(error).__name__}: {error!s:.80} ({Path(last.filename).name}, line {last.lineno})"
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, previous)
            written = set(Path().iterdir()) - before
            for path in written:
                shutil.rmtree(path) if path.is_dir() else path.unlink()
    told = without_summary(err.getvalue()) if started else err.getvalue()
    lines = [line for line in told.splitlines() if not line.startswith("manyhands: warning: ")]
    if status == 0:
        return "accepted"
    if status != 2:
        return f"exit status {status}"
    if len(lines) != 1 or not lines[0].startswith("manyhands: error: "):
        return f"not one line, but {len(lines)}: {' / '.join(lines):.200}"
    if word := next((word for word in INTERNAL if word in lines[0]), None):
        return f"{word!r} in the error: {lines[0]:.200}"
    return f"left {min(written)}" if written and not started else "refused"


# ---- trying


def try_case(case: Case) -> str:
    """`judge` a command line; a damaged file is put in its place before, and the folder is whole again after."""
    if case.about.startswith("-") or not case.about:
        return judge(case.command)
    name, content, *argv = case.command
    file = Path(name)
    folder, whole = file.parts[0], Path("whole")
    shutil.copytree(folder, whole)
    try:
        if content is None:
            file.unlink()
        else:
            file.write_bytes(content)  # type: ignore[arg-type]
        if argv == ["compare", "study"]:
            argv = STUDY
        return judge(argv)
    finally:
        shutil.rmtree(folder)
        whole.rename(folder)


@contextlib.contextmanager
def playground() -> Iterator[None]:
    """An empty folder to work in, with a run and a study, without data or a network."""
    away = dict.fromkeys(("http_proxy", "https_proxy", "HTTP_PROXY", "HTTPS_PROXY"), "http://127.0.0.1:9")
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder), mock.patch.dict("os.environ", away):
        make_folders()
        yield


def sample(cases: Sequence[Case], number: int, seed: int) -> list[Case]:
    """So many cases, at least one for each option and file if there are enough."""
    shuffled = random.Random(seed).sample(cases, len(cases))
    place: Counter[str] = Counter()
    order = []
    for case in shuffled:
        place[case.about] += 1
        order.append((place[case.about], case))
    return [case for _, case in sorted(order, key=lambda pair: pair[0])][:number]


def run() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cases", type=int, default=10**9, help="number of cases to try (default: all)")
    parser.add_argument("--seed", type=int, default=0, help="seed of their order")
    parser.add_argument("--only", default="", help="only cases whose command contains this text")
    parser.add_argument("--accepted", action="store_true", help="also print what was accepted")
    given = parser.parse_args()
    import resource  # Windows lacks it, but imports this module

    memory = 12 * 2**30
    resource.setrlimit(resource.RLIMIT_DATA, (memory, memory))  # so that a model that is too large is an error
    counts: Counter[str] = Counter()
    with playground():
        cases = [
            case for case in (*command_lines(), *damaged_files()) if given.only in " ".join(map(str, case.command))
        ]
        chosen = sample(cases, given.cases, given.seed)
        for case in chosen:
            outcome = try_case(case)
            counts[outcome if outcome in ("refused", "accepted") else "wrong"] += 1
            if outcome != "refused" and (given.accepted or outcome != "accepted"):
                print(f"{outcome}\n    {' '.join(repr(word)[1:-1][:100] for word in case.command)}", flush=True)
    print(f"{len(cases):,} cases, of which {len(chosen):,} tried: {dict(counts)}")
    return 1 if counts["wrong"] else 0


if __name__ == "__main__":
    raise SystemExit(run())
