"""Which run a checkpoint belongs to, and which one the hosts mean if their folders have those of several.

A *run* begins at step 0, and keeps its id when it is resumed. Its *settings* are what the script has said about it,
such as the learning rate and ``out``. Several runs have the same settings if a host has started alone while the others
were away.
"""

import re
import secrets
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from math import isclose, sqrt
from pathlib import Path
from typing import Any, Self

from torch.optim import Optimizer

from manyhands.scripts.distribute.start.checks import initial_rate_of
from manyhands.scripts.distribute.watchers.watcher import OVERRULE
from manyhands.utils.errors import UserError

ID_LENGTH = 12
LONGEST_ABSENCE = 24 * 3600
"""seconds. A run that was last saved so long before another one began may be an old experiment"""
SERIAL_NUMBER = re.compile(r"\d[\d_:/ T-]{3,}\d")
"""a time or a job's number in ``out``, which may change when the same experiment is started again"""
HYPERPARAMETERS = ("weight_decay", "momentum", "betas", "eps")


def describe_optimizer(optimizer: Optimizer) -> dict[str, Any]:
    """Its settings, which help to tell one experiment from another."""
    settings = {name: str(optimizer.defaults[name]) for name in HYPERPARAMETERS if name in optimizer.defaults}
    return {"optimizer": type(optimizer).__name__, "lr": initial_rate_of(optimizer)} | settings


def describe_out(out: Path) -> str:
    """A run folder as a setting. Hosts may have the project in different places."""
    return out.relative_to(Path.cwd()).as_posix() if out.is_relative_to(Path.cwd()) else out.name


@dataclass(frozen=True, kw_only=True)
class Origin:
    """What a checkpoint says about its run. All fields are plain values."""

    run: str = field(default_factory=lambda: secrets.token_hex(ID_LENGTH // 2))
    settings: Mapping[str, Any]
    """by name; empty if they are unknown"""
    world: int = 1
    """the number of ranks with which the script has chosen these settings"""
    length: int | None = None
    """the planned steps. A script may raise them when it resumes, so they are no part of the settings"""
    began: float = field(default_factory=time.time)
    continues: Sequence[str] = ()
    """the runs from whose checkpoints this one descends"""
    replaces: Sequence[str] = ()
    """the runs that were in the folders, and that this one was preferred to"""

    @property
    def lineage(self) -> list[str]:
        return [self.run, *self.continues]

    def differences(self, present: Self) -> list[str]:
        """The settings in which this run differs from the present one, with both values."""
        return [
            f"{name}={saved} instead of {present.settings[name]}"
            for name, saved in self.settings.items()
            if present.settings.get(name, saved) != saved and not (name == "lr" and self._has_scaled_rate(present))
        ]

    def is_like(self, present: Self) -> bool:
        """Whether there are no `differences`, apart from a `SERIAL_NUMBER`."""
        return not self._without_serial_number().differences(present._without_serial_number())

    def _without_serial_number(self) -> Self:
        if not (out := self.settings.get("out")):
            return self
        return replace(self, settings={**self.settings, "out": SERIAL_NUMBER.sub("", out)})

    def _has_scaled_rate(self, present: Self) -> bool:
        """Many scripts derive their learning rate from the number of ranks."""
        growth = present.world / self.world
        return any(isclose(self.settings["lr"] * factor, present.settings["lr"]) for factor in (growth, sqrt(growth)))


@dataclass(frozen=True, kw_only=True)
class SavedRun:
    """The label of a checkpoint on one disk: what it says of its run, and where it is."""

    origin: Origin
    step: int
    saved: float
    """when, in seconds since 1970"""
    token: str = ""
    """the same on all hosts, and different for each save"""
    name: str = ""
    """of its file or folder"""
    place: str = ""
    """the host and the folder, in words"""
    has_files: bool = True
    """False if this disk lacks the library's files"""
    mismatch: str = ""
    """why the present run could not load it, such as another model; empty if it could"""

    @classmethod
    def from_dict(cls, fields: Mapping[str, Any]) -> Self:
        """The inverse of ``dataclasses.asdict``."""
        return cls(**{**fields, "origin": Origin(**fields["origin"])})

    @property
    def run(self) -> str:
        return self.origin.run

    @property
    def is_at_end(self) -> bool:
        return self.origin.length is not None and self.step >= self.origin.length

    def is_long_before(self, other: Origin) -> bool:
        return other.began > self.saved + LONGEST_ABSENCE

    def describe(self, present: Origin) -> str:
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(self.saved))
        step = f"step {self.step:,} of {self.origin.length:,}" if self.origin.length else f"step {self.step:,}"
        facts = ", ".join([step, f"saved {when}", *self.origin.differences(present)])
        return f"{self.place} ({facts})"


@dataclass(frozen=True)
class RunChoice:
    saved: SavedRun
    """the checkpoint's run"""
    origin: Origin
    """under which the training goes on. With other settings it is a new run, so the checkpoints of the old one stay"""
    warnings: Sequence[str]


def choose_run(held: Sequence[Sequence[SavedRun]], present: Origin, *, skips_checks: bool = False) -> RunChoice | None:
    """The run to continue; None if there is none. ``held``: what each rank has.

    Raises UserError if it is unclear which run is meant, or if that is another experiment and not ``skips_checks``.
    """
    by_step = sorted((saved for own in held for saved in own), key=lambda saved: (saved.step, saved.saved))
    ancestors = {run for saved in by_step for run in saved.origin.continues}
    runs = list({saved.run: saved for saved in by_step if saved.run not in ancestors}.values())
    if not runs:
        return None
    chosen = _meant(runs, present)
    if chosen.mismatch:
        raise UserError(chosen.mismatch)
    others = [saved for saved in runs if saved is not chosen and saved.run not in chosen.origin.replaces]
    warnings = [f"the checkpoints of another run stay unused: {saved.describe(present)}" for saved in others]
    is_everywhere = all(any(saved.run == chosen.run for saved in own) for own in held)
    doubt = _doubt(chosen, present, is_everywhere=is_everywhere)
    stated = {name: value for name, value in present.settings.items() if value is not None}  # an evaluation has no out
    if not (chosen.origin.is_like(replace(present, settings=stated)) or skips_checks):
        raise UserError(
            f"the checkpoints are of another experiment: {chosen.describe(present)}; to start a new training, choose "
            f"another folder for its checkpoints; to continue that one, use its settings. {OVERRULE}"
        )
    if doubt:
        warnings.append(
            f"this run continues {doubt}: {chosen.describe(present)}; its checkpoints stay. To start a new training, "
            "choose another folder"
        )
    old = chosen.origin
    origin = replace(present, began=old.began, replaces=[*old.replaces, *(saved.run for saved in others)])
    if doubt or len(old.run) != ID_LENGTH:  # the files of 0.2.0 do not show which run may delete them
        new_id = sha256(f"{old.run} {present.run}".encode()).hexdigest()[:ID_LENGTH]  # the same at all ranks
        return RunChoice(chosen, replace(origin, run=new_id, continues=[*old.continues, old.run]), warnings)
    return RunChoice(chosen, replace(origin, run=old.run, continues=old.continues), warnings)


def _meant(runs: Sequence[SavedRun], present: Origin) -> SavedRun:
    """The furthest run with the present settings, or else the only one."""
    alike = [saved for saved in runs if not saved.mismatch and saved.origin.is_like(present)]
    alike = [saved for saved in alike if not saved.origin.differences(present)] or alike
    candidates = [saved for saved in runs if saved.run == present.run] or _not_replaced(alike or runs)
    if len(candidates) == 1:
        return candidates[0]
    best = max(candidates, key=lambda saved: (saved.origin.length == present.length, not saved.is_at_end, saved.step))
    if not alike or any(best.is_long_before(saved.origin) or not saved.origin.settings for saved in candidates):
        raise _unclear(candidates, present)
    return best


def _not_replaced(runs: Sequence[SavedRun]) -> Sequence[SavedRun]:
    replaced = {run for saved in runs for run in saved.origin.replaces}
    return [saved for saved in runs if saved.run not in replaced] or runs


def _doubt(saved: SavedRun, present: Origin, *, is_everywhere: bool) -> str:
    """Why this may be another experiment; empty if nothing suggests that. Raises UserError if it is likely.

    If all hosts have the run, the user may have changed the script. Otherwise a host may have brought an old folder.
    """
    is_old_and_rare = saved.is_long_before(present) and not is_everywhere
    has_other_length = saved.origin.length not in (None, present.length)
    if not (is_everywhere or saved.origin.is_like(present)) or (is_old_and_rare and has_other_length):
        raise UserError(
            f"only some hosts have checkpoints, and these have other settings: {saved.describe(present)}; to start a "
            "new training, move that folder away; to continue, use its settings, or copy it to all hosts"
        )
    if saved.origin.differences(present):
        return "one with other settings, and takes over its optimizer"
    return "an old one that only some hosts have" if is_old_and_rare else ""


def _unclear(runs: Iterable[SavedRun], present: Origin) -> UserError:
    places = " and ".join(saved.describe(present) for saved in runs)
    return UserError(
        f"the checkpoints are from different runs, and it is unclear which one to continue: {places}; move away "
        "those that you do not want, or choose another folder to start a new training"
    )
