"""What a reader needs to repeat a row of the table: the device, the rate and period, and the command."""

import os
from collections.abc import Collection, Iterator, Sequence
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any

from manyhands.report import numbers
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Series, processor_of
from manyhands.runs import commands
from manyhands.runs.files import finite
from manyhands.runs.reading import RunView
from manyhands.tasks.recipes import recipe_of
from manyhands.trainer.options.specification import Specification, own_code, with_defaults
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.options import Option, options_of
from manyhands.utils.config.values import is_value, write
from manyhands.utils.processes import shell
from manyhands.utils.user_code.own_code import file_of
from manyhands.utils.user_code.own_files import loaded

DEVICES = {"nominal": "a nominal CPU core (30\u00a0GFLOP/s)", "a100": "a simulated A100"}
"""the profiles that come with the package"""
_PERIODS = ("period", "local_steps", "local_epochs")
_ALWAYS = ("task", "strategy", "workers", "batch_size", "seed")
"""options that a command names even if they have their defaults"""


def device(rows: Sequence[Row]) -> str:
    """What each worker computes on: the profile of a simulation, or the real processor; empty if it is not known."""
    names = dict.fromkeys(filter(None, (_device(run) for row in rows for run in row.series.runs)))
    return f"each worker on {' or '.join(names)}" if names else ""


def _device(run: RunView) -> str:
    if run.sites:
        return ""  # only that of the server is known
    if run.clock == "simulated":
        profile = str(run.specification["cluster"].get("profile") or "")
        return DEVICES.get(profile, profile and f"the device of {profile}")
    return processor_of(run)


def settings(series: Series) -> list[str]:
    """The learning rate, and how long workers train between two exchanges: ``["lr 0.2", "period 8"]``."""
    specification = series.runs[0].specification
    strategy = specification["strategy"]
    period = [key for key in _PERIODS if strategy.get(key)][:1]
    lr, used = finite(specification.get("lr")), _rates(series.runs[0])
    found = {
        "lr": specification.get("lr"),
        "scaled to": used if is_scaled(series.runs[0]) and lr and used not in ("", f"{lr:.4g}") else None,
        **{key.replace("_", " "): strategy[key] for key in period},
    }
    return [f"{name} {write(value)}" for name, value in found.items() if value is not None]


def is_scaled(run: RunView) -> bool:
    """Whether the run has a rule that scales its learning rate."""
    return bool(run.specification.get("lr_scaling", "none") != "none")


def learning_rate(run: RunView) -> str:
    """The rate after scaling, before any schedule. For a run that has not recorded it, the one that it was given."""
    lr = finite(run.specification.get("lr"))
    remark = " before scaling" if lr is not None and is_scaled(run) else ""
    given = numbers.NONE if lr is None else f"{lr:.4g}{remark}"
    return _rates(run) or given


def _rates(run: RunView) -> str:
    """The recorded rate, or the range of those of the optimizer's groups; empty if there is none."""
    rates = run.record.get("understood", {}).get("optimizer", {}).get("rates", [])
    return " to ".join(dict.fromkeys(f"{rate:.4g}" for rate in (*rates[:1], *rates[-1:])))


def command(run: RunView) -> str:
    """The ``train`` command that repeats a run, with its options written out.

    If they cannot say everything, or would run code from a file, it is `from_folder`.
    """
    words = written_out(run)
    return shell.join(["manyhands", "train", *words]) if words else from_folder(run)


def from_folder(run: RunView) -> str:
    """The command that repeats a run from its folder; empty if there is none."""
    line = commands.repeating(run.record, run.folder)
    return line and " ".join([line, *trust_for(run)])


def trust_for(run: RunView) -> list[str]:
    """Return ``--trust`` if a run needs files that the user has let this very program run."""
    return ["--trust"] if own_code(run.record) and not untrusted_files(run) else []


def untrusted_files(run: RunView) -> list[str]:
    """Return the files of a run's code that this program has not run. A stranger may have written them."""
    files = filter(None, map(file_of, own_code(run.record)))
    return [str(file) for file in files if not _was_run(file)]


def _was_run(file: Path) -> bool:
    return os.path.isfile(file) and loaded(file) is not None  # the name may be no valid path


def written_out(run: RunView, without: Collection[str] = ()) -> list[str]:
    """The options of `command`, ``without`` those of these fields; nothing if they cannot be written out."""
    record = run.record
    specification = {name: value for name, value in run.given_options.items() if name not in without}
    try:
        words = list(_words(Specification, specification | {"evaluate_untrained": False}))
    except LookupError:
        words = []
    foreign = own_code(record) or str(specification["task"]).startswith("custom/") or "retimed_of" in record
    if not words or foreign or not record.get("command") or any(".py" in word for word in words):
        return []
    return words


def _words(kind: type[Any], stored: Json, prefix: str = "") -> Iterator[str]:
    """The flags for the values that are not the defaults; raises LookupError for what this version does not know."""
    defaults = with_defaults({}, kind)
    has_recipe = kind is Specification and recipe_of(stored["task"]) is not None
    for option in options_of(kind, prefix):
        name = option.field.name
        if name not in stored:
            continue
        value, members = stored[name], option.components
        usual = name in defaults and value == defaults[name] and (prefix or name not in _ALWAYS)
        if usual and has_recipe and option.follows_recipe:
            yield from _stated(option, value)
        elif isinstance(value, dict) and members:
            if value.get("name") not in members:
                raise LookupError(value)
            yield from () if usual else (option.flag, value["name"])
            yield from _words(members[value["name"]], value, f"{option.name}.")
        elif isinstance(value, dict) and is_dataclass(option.kind) and not is_value(option.kind):
            yield from _words(type(option.default), value, f"{option.name}.")
        elif isinstance(value, dict):
            raise LookupError(value)
        elif not usual:
            yield option.flag
            yield from _texts(value)


def _stated(option: Option, default: object) -> Iterator[str]:
    """The words that insist on a default, which the task's recipe would replace."""
    if isinstance(default, dict):  # one option states its whole group
        first, *_ = options_of(option.kind, f"{option.name}.")
        yield from _stated(first, default[first.field.name])
    else:
        yield from (option.opposite_flag or option.flag, *_texts(default))


def _texts(value: object) -> list[str]:
    """What follows a flag. A stranger may have written it, so it must not be a flag itself."""
    values = [] if isinstance(value, bool) else value if isinstance(value, list) else [value]
    texts = ["none" if one is None else write(one) for one in values]
    if any(text.startswith("--") for text in texts):
        raise LookupError(value)
    return texts
