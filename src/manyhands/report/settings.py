"""What a reader needs to repeat a row of the table: the device, the rate and period, and the command."""

from collections.abc import Iterator, Sequence
from dataclasses import is_dataclass
from typing import Any

from manyhands.config.json_files import Json
from manyhands.config.options import options_of
from manyhands.config.values import is_value, write
from manyhands.experiment.specification import Specification, own_code, with_defaults
from manyhands.report.series import Series
from manyhands.report.tables import Row
from manyhands.runs import commands
from manyhands.runs.reading import RunView
from manyhands.system import shell

DEVICES = {"nominal": "an invented CPU core (30\u00a0GFLOP/s)", "a100": "a simulated A100"}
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
    hardware, chosen = run.record.get("hardware") or {}, run.record.get("device")
    accelerated = isinstance(chosen, dict) and chosen.get("chosen") != "cpu"
    return str(hardware.get("accelerator" if accelerated else "cpu") or "")


def settings(series: Series) -> list[str]:
    """The learning rate, and how long workers train between two exchanges: ``["lr 0.2", "period 8"]``."""
    specification = series.runs[0].specification
    strategy = specification["strategy"]
    period = [key for key in _PERIODS if strategy.get(key)][:1]
    found = {"lr": specification.get("lr"), **{key.replace("_", " "): strategy[key] for key in period}}
    return [f"{name} {write(value)}" for name, value in found.items() if value is not None]


def command(run: RunView) -> str:
    """The ``train`` command that repeats a run, with its options written out.

    If they cannot say everything, or would run code from a file, it is `commands.repeating`.
    """
    record, specification = run.record, run.specification
    try:
        words = list(_words(Specification, specification | {"evaluate_untrained": False}))
    except LookupError:
        words = []
    foreign = own_code(record) or str(specification["task"]).startswith("custom/") or "retimed_of" in record
    if not words or foreign or not record.get("command") or any(".py" in word for word in words):
        return commands.repeating(record, run.folder)
    return shell.join(["manyhands", "train", *words])


def _words(kind: type[Any], stored: Json, prefix: str = "") -> Iterator[str]:
    """The flags for the values that are not the defaults; raises LookupError for what this version does not know."""
    defaults = with_defaults({}, kind)
    for option in options_of(kind, prefix):
        name = option.field.name
        if name not in stored:
            continue
        value, members = stored[name], option.components
        usual = name in defaults and value == defaults[name] and (prefix or name not in _ALWAYS)
        if isinstance(value, dict) and members:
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


def _texts(value: object) -> list[str]:
    """What follows a flag. A stranger may have written it, so it must not be a flag itself."""
    values = [] if isinstance(value, bool) else value if isinstance(value, list) else [value]
    texts = ["none" if one is None else write(one) for one in values]
    if any(text.startswith("--") for text in texts):
        raise LookupError(value)
    return texts
