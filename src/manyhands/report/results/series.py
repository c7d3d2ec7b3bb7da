"""Runs that differ only in their seed form a *series*: one row of the table, one line of a chart.

Runs of different code or data never share a series, even if they have the same specification.

Every strategy has a colour of its own, and the baseline has the colour of the text. There are more strategies than
colours that everybody can tell apart. If a series' colour is taken, it gets a free one, and if there is none, a dash.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, count
from string import ascii_uppercase
from typing import Literal

from manyhands.report import numbers
from manyhands.report.cells import Label, LabelPart, cut
from manyhands.report.colours import COLOURS, INK
from manyhands.report.results.computing import (
    COMPUTING,
    batch_of_baseline,
    computes_otherwise,
    computing_of,
    in_words,
    lacks_whole_batch,
)
from manyhands.report.results.status import status_of
from manyhands.runs.format import without_memory
from manyhands.runs.reading import BASELINE, DAMAGED, NOT_BEGUN, RunView, condition
from manyhands.runs.run_summary import transport_of
from manyhands.runs.statistics import Estimate, estimate
from manyhands.utils.config.json_files import Json, flatten
from manyhands.utils.config.values import write
from manyhands.utils.grouping import group_by
from manyhands.utils.measures import Measure
from manyhands.utils.observations import VALUE_OF, differences

Bands = Literal["interval", "std", "range", "none"]
"""what charts show of the seeds around their mean: its 95 % interval, ± their standard deviation, or their range"""
UNDISTURBED = "iid"
"""the condition without skewed data, faults and slow workers"""
_RELATED = (
    ("all-reduce", "data-parallel", "peer-gradients", "fedprox", "fedsgd", "eager-diloco", "alone"),
    ("parameter-server", "zero", "scaffold", "fedasync", "fedbuff", "streaming-diloco"),
    ("gossip", "ad-psgd", "push-sum", "fednova", "fedrep", "ape-x", "decoupled-diloco"),
    ("local-sgd", "post-local-sgd", "slow-momentum", "elastic-averaging", "moon", "noloco"),
    ("pipeline", "fedavg", "fedbn", "fedper", "dd-ppo", "sparse-loco", "streaming-sgd"),
    ("tensor-parallel", "diloco", "fedopt", "feddyn", "ditto", "impala", "demo"),
)  # for each colour; federated methods are mostly compared with each other, so they are spread over the colours
_LONGEST = 80  # characters of a name in a key
_MOST = 48  # characters of an option or a class in charts and tables
_IN_COLUMNS = ("clock", "cluster", "workers", "strategy")
_EVALUATING = "evaluate_"  # these options do not change the training
_RATES = {"lr", "strategy.outer_lr", "strategy.outer_momentum"}  # tuned to the other options, if these differ too
_RECIPE = (
    "batch_size", "total_batch", "accumulate", "lr", "schedule", "warm_up", "optimizer", "loss", "augment", "precision",
    "pretrained", "test_samples",
)  # fmt: skip
"""the beginnings of the options that change the time or the result, however many workers there are"""
_ALWAYS_NAMED = {"zero": ("strategy.stage",), "pipeline": ("strategy.schedule",)}
"""the options that make another method of a strategy, so that its bare name would stand for the default"""
_STRAGGLERS = "cluster.slow"
_TRANSPORT = "cluster.transport"
CONDITION_KEYS = ("partition", "faults", _STRAGGLERS)
_COUNTED = ("workers", "epochs", "rounds")
_UNNAMED = ("task", "mesh", "partition", "faults", "precision", "strategy", "optimizer", "clock", _TRANSPORT)
_WORDS = {
    "batch_size": "batch",
    "total_batch": "total batch",
    "evaluate_every": "evaluate every",
    "strategy.cohort": "cohort",
    "strategy.deadline": "deadline",
    _STRAGGLERS: "slow",
}


@dataclass(frozen=True, kw_only=True, eq=False)  # compared by identity, so that a series can be a key
class Series:
    """Runs that differ only in their seed, one for each seed.

    ``planned`` has all of them, even those that have not begun. ``runs`` are those that means and curves are made of;
    see `_measured`. ``baselines`` has the run of one worker for each of the ``runs``, or None; see `find_baseline`.

    ``label``, ``name`` and ``variant`` always end with the `status`. ``subject`` and ``family`` never do, because
    several series share them.
    """

    label: Label  # unique, e.g. "gossip · ring · dirichlet:0.1 · slow 0:4 · simulated"
    subject: Label  # the label without the condition: unique among the series of one condition
    name: Label  # the label without clock and number of workers, which have their own columns
    variant: Label  # the name without the condition and the task, e.g. "gossip · ring"
    family: Label  # the label without the number of workers: one line of a scaling chart
    details: tuple[LabelPart, ...]  # other differences between any two series, e.g. ("dirichlet:0.3", "batch 32")
    planned: tuple[RunView, ...]
    runs: tuple[RunView, ...]
    baselines: tuple[RunView | None, ...]
    baseline_mark: str = ""  # such as "B": it shares this with its baseline, if its task and clock have several
    baseline_label: Label | None = None
    colour: str = INK
    dash: int = 0  # its place among the series of the same colour
    bands: Bands = "range"

    def __post_init__(self) -> None:
        status = self.status
        for field in ("label", "name", "variant"):  # here, so that no renamed copy can lose it
            object.__setattr__(self, field, Label.of(getattr(self, field)).with_status(status))

    @property
    def status(self) -> str:
        """Such as ``diverged with 2 of 3 seeds``; empty if all planned runs have finished."""
        return status_of(self.planned)

    @property
    def strategy(self) -> str:
        return self.runs[0].strategy

    @property
    def clock(self) -> str:
        return self.runs[0].clock

    @property
    def timing(self) -> str:
        """``simulated`` or ``measured``."""
        return numbers.timing(self.clock)

    @property
    def workers(self) -> int:
        return self.runs[0].workers

    @property
    def network(self) -> str:
        """Such as ``1 Gbit/s``; empty if it is not known, and for the baseline, which uses none."""
        return "" if self.is_baseline else numbers.network_of(self.runs[0].specification["cluster"])

    @property
    def transport(self) -> str:
        """Such as ``shared memory``; empty unless all its runs had real processes, which have exchanged alike."""
        first, *others = (transport_of(run.record) for run in self.runs)
        return first if all(other == first for other in others) else ""

    @property
    def timed_networks(self) -> list[str]:
        """The names of the networks on which all its runs have a time for each evaluation."""
        first, *others = (
            [times["name"] for times in run.record.get("networks", ()) if len(times["seconds"]) == len(run.history)]
            for run in self.runs
        )
        return first if all(names == first for names in others) else []

    def on_network(self, name: str) -> "Series":
        """A copy with the times of one of the `timed_networks`. Its ledgers stay those of its own network."""

        def retimed(run: RunView) -> RunView:
            times = next(times for times in run.record["networks"] if times["name"] == name)
            history = [row | {"seconds": time} for row, time in zip(run.history, times["seconds"], strict=True)]
            early = [row | {"seconds": time} for row, time in zip(run.early, times.get("early", ()), strict=False)]
            return replace(run, history=history, early=early)

        return replace(self, runs=tuple(map(retimed, self.runs)))

    def ran_on(self, name: str) -> bool:
        """Whether one of the `timed_networks` is its own."""
        return [run.history for run in self.on_network(name).runs] == [run.history for run in self.runs]

    @property
    def condition(self) -> str:
        """The partition, the faults and the slow workers, e.g. ``dirichlet:0.1, slow 0:4``."""
        return condition(self.runs[0].specification)

    @property
    def data_and_model(self) -> str:
        """The task as it was given, e.g. ``mnist-mini/lenet5``."""
        return str(self.runs[0].specification["task"])

    @property
    def task(self) -> str:
        """Series are only compared if they have the same task.

        It is another one if each client has its own model, which only needs to know its client's classes.
        """
        return f"{self.data_and_model}{', clients’ own models' if self.runs[0].has_own_models else ''}"

    @property
    def headline(self) -> Measure:
        """The metric by which the series of this task are compared."""
        return self.runs[0].headline

    @property
    def finished(self) -> bool:
        """Whether all planned runs have finished. Only then can it be ranked, or win."""
        return all(run.finished for run in self.planned)

    @property
    def has_results(self) -> bool:
        """Whether some runs have finished, and none has failed."""
        return all(run.finished for run in self.runs)

    @property
    def is_baseline(self) -> bool:
        return self.strategy == BASELINE

    @property
    def has_rounds(self) -> bool:
        """Whether a server trains it in rounds, as in federated learning."""
        return any(row.get("round") is not None for row in self.runs[0].history[-1:])

    @property
    def is_given_in_rounds(self) -> bool:
        """Whether the user has set its length with ``--rounds``."""
        return bool(self.runs[0].specification.get("rounds"))

    @property
    def stops_at_target(self) -> bool:
        """Whether its runs have an ``--until``."""
        return self.runs[0].specification.get("until") is not None

    @property
    def has_several_seeds(self) -> bool:
        return len(self.runs) > 1

    @property
    def is_plain_all_reduce(self) -> bool:
        """Whether it trains as DDP does, without compression."""
        compression = self.runs[0].specification["strategy"].get("compression", "none")
        return self.strategy == "all-reduce" and compression == "none"

    def estimate(self, quantity: Callable[[RunView], float | None]) -> Estimate | None:
        """Mean and interval of a result over the seeds; None if it is unknown for one of the runs."""
        values = self.by_seed(quantity)
        return estimate(values.values()) if len(values) == len(self.runs) else None

    def by_seed(self, quantity: Callable[[RunView], float | None]) -> dict[int, float]:
        """The result of each run for which it is known; empty unless the series `has_results`."""
        if not self.has_results:
            return {}
        values = {run.seed: quantity(run) for run in self.runs}
        return {seed: value for seed, value in values.items() if value is not None}


def _grouped(runs: Sequence[RunView]) -> list[list[RunView]]:
    """The runs of each series: first the baseline, then strategies in the order of the runs, few workers first."""
    groups = group_by(runs, lambda run: json.dumps([run.clock, factors_of(run), run.source], sort_keys=True))
    strategies = [BASELINE, *dict.fromkeys(run.strategy for run in runs)]
    apart = [part for group in groups.values() for part in _by_behaviour(group)]
    return sorted(apart, key=lambda group: (strategies.index(group[0].strategy), group[0].workers))


def _by_behaviour(runs: Sequence[RunView]) -> list[list[RunView]]:
    """Split runs whose code differs. Earlier releases have stored what it does; its numbers may depend on the seed."""

    def differ(run: RunView, other: RunView) -> bool:
        if len({one.record.get("source", {}).get("code", {}).get("origin") for one in (run, other)}) > 1:
            return True
        seen = run.behaviour
        if run.seed != other.seed:
            seen = {name: one for name, one in seen.items() if "digest" in one and not name.startswith(VALUE_OF)}
        return bool(differences(seen, other.behaviour))

    parts: list[list[RunView]] = []
    for run in runs:
        if fitting := [part for part in parts if not any(differ(run, other) for other in part)]:
            fitting[0].append(run)
        else:
            parts.append([run])
    return parts


def run_colours(runs: Sequence[RunView]) -> list[str]:
    """The colour that each run has in a report on these. It needs only their records."""
    groups = _grouped(runs)
    looks = styles([group[0].strategy for group in groups])
    colours = {run.folder: colour for group, (colour, _) in zip(groups, looks, strict=True) for run in group}
    return [colours[run.folder] for run in runs]


def collect_series(runs: Sequence[RunView]) -> list[Series]:
    """Group runs into series, in the order of `_grouped`."""
    ordered = _grouped(runs)
    written = [written_options(group[0]) for group in ordered]
    methods = [own for own, group in zip(written, ordered, strict=True) if group[0].strategy != BASELINE]
    has_own_baselines = len(written) - len(methods) > 1
    named: Counter[str] = Counter()
    result = []
    for own, group in zip(written, ordered, strict=True):
        planned = _one_per_seed(group)
        chosen = _measured(planned)
        strategy = short(group[0].strategy)
        namesakes = [other for other in written if other.get("strategy") == own.get("strategy")]
        apart = _differing(own, namesakes)
        if group[0].strategy == BASELINE:
            apart |= _as_computed(group[0], [other[0] for other in ordered if other[0].strategy == BASELINE], apart)
        apart = {key: own[key] for key in _ALWAYS_NAMED.get(group[0].strategy, ()) if key in own} | apart
        if "mesh" in own:
            apart["mesh"] = own["mesh"]  # the strategy alone does not tell that several workers hold a model together
        clock = [apart.pop("clock")] if "clock" in apart else []
        if not any(set() < _differing(own, [other]).keys() <= _RATES for other in written):
            apart = {key: text for key, text in apart.items() if key not in _RATES}
        options = [text for key, text in apart.items() if key != "workers"]
        details = _differing(own, written)
        for key in {*COMPUTING, "batch_size"} & details.keys() - _differing(own, methods).keys():
            if group[0].strategy != BASELINE and has_own_baselines:  # their names say that
                del details[key]
        subject = [text for key, text in apart.items() if key not in CONDITION_KEYS]
        in_task = {"mesh", *_ALWAYS_NAMED.get(group[0].strategy, ())}
        in_task |= {*_differing(own, [other for other in namesakes if other["task"] == own["task"]])}
        variant = [text for key, text in apart.items() if key in in_task and key not in (*CONDITION_KEYS, "workers")]
        label = Label(strategy, *apart.values(), *clock)
        named[label] += 1  # a strategy, task or model of the user may have changed between two runs
        result.append(
            Series(
                label=label.numbered(named[label]),
                subject=Label(strategy, *subject, *clock).numbered(named[label]),
                name=Label(strategy, *options),
                variant=Label(strategy, *variant).numbered(named[label]),
                family=Label(strategy, *options, *clock),
                details=tuple(
                    text
                    for key, text in details.items()
                    if key not in apart and (key == _STRAGGLERS or not key.startswith((*_IN_COLUMNS, _EVALUATING)))
                ),
                planned=planned,
                runs=chosen,
                baselines=tuple(find_baseline(run, runs) for run in chosen),
            )
        )
    return styled(_with_named_baselines(result))


def _as_computed(single: RunView, singles: Sequence[RunView], apart: Mapping[str, LabelPart]) -> dict[str, LabelPart]:
    """Name what a baseline has really used in place of ``auto``, if that sets it ``apart`` from the other ones."""
    differing = {key for other in singles for key in computes_otherwise(single, other)}
    return {key: LabelPart(in_words(key, computing_of(single)[key]), key) for key in apart if key in differing}


def _with_named_baselines(series: Sequence[Series]) -> list[Series]:
    """Tell each series the label of its baseline, and its letter if the task has several baselines on that clock."""
    owners = {run.folder: one for one in series for run in one.runs}
    theirs = {
        one: list(dict.fromkeys(owners[run.folder] for run in one.baselines if run and run.folder in owners))
        for one in series
    }
    marks: dict[Series, str] = {}
    for of_task in group_by(series, lambda one: one.data_and_model).values():
        baselines = [one for one in of_task if any(one in theirs[other] for other in of_task)]
        if len(baselines) > len({one.clock for one in baselines}):
            marks |= zip(baselines, chain(ascii_uppercase, map(str, count(27))), strict=False)
    return [
        replace(
            one,
            baseline_mark=", ".join(marks[baseline] for baseline in theirs[one] if baseline in marks),
            baseline_label=theirs[one][0].label if theirs[one] else None,
        )
        for one in series
    ]


def find_baseline(run: RunView, runs: Iterable[RunView]) -> RunView | None:
    """The finished run of one worker with the same task, model, clock and hardware.

    If there are several, a ``single`` run comes first. Then the one that also has the same samples, the batch that
    suits the run, and the same way to compute. Then follow the cluster, the options of the batch, the precision, the
    seed and the optimizer, and last most of the other options.
    """

    def comparable(other: RunView) -> bool:
        return (
            _is_one_worker_for(run, other)
            and other.finished
            and other.clock == run.clock
            and other.specification.get("task") == run.specification.get("task")
            and not why_no_baseline(run, other)
        )

    def agreement(other: RunView) -> tuple[int, ...]:
        keys = ("samples", "cluster", "total_batch", "accumulate", "precision", "seed", "optimizer")
        ours, theirs = flatten(run.specification), flatten(other.specification)
        samples, *same = [other.specification.get(key) == run.specification.get(key) for key in keys]
        is_fair = batch_of_baseline(other) == batch_of_baseline(run), -len(computes_otherwise(run, other))
        return (
            other.strategy == BASELINE,
            samples,
            *is_fair,
            *same,
            sum(theirs.get(key) == value for key, value in ours.items()),
        )

    return max(filter(comparable, runs), key=agreement, default=None)


def _is_one_worker_for(run: RunView, other: RunView) -> bool:
    """Whether the other run is ``single``, or one undisturbed worker with all-reduce or with the run's strategy."""
    if other.strategy == BASELINE:
        return True
    is_disturbed = other.faults or other.stragglers or other.sites
    return other.workers == 1 and other.strategy in ("all-reduce", run.strategy) and not is_disturbed


def why_no_baseline(run: RunView, single: RunView) -> str:
    """Why the times of one worker with the run's task and clock give no speedup; empty if they do."""
    if run.clock == "real" and _hardware(single) != _hardware(run):
        return "was measured on other hardware"
    if _differ(_device(run), _device(single)):
        return "ran on another device"
    if _differ(_weight_count(run), _weight_count(single)):
        return "trained another model"
    return ""


def are_of_one_study(runs: Iterable[RunView]) -> bool:
    """Whether somebody has chosen these runs to be compared with each other."""
    parents = {run.folder.parent for run in runs}
    return len(parents) == 1 and (parents.pop() / "study.json").exists()


def other_settings(run: RunView, baseline: RunView) -> list[str]:
    """The baseline's own settings, such as ``lr 0.002``. A batch that the run divides among its workers is none."""
    differing = _differing(written_options(baseline), [written_options(run)])
    if (run.specification.get("batch_size") or 0) * run.workers == baseline.specification.get("batch_size"):
        differing.pop("batch_size", None)
    return [text for key, text in differing.items() if key.startswith(_RECIPE)]


def unfair_settings(run: RunView, baseline: RunView) -> list[str]:
    """Return what the baseline has and should not have for a fair speedup, such as ``native kernels``."""
    unfair = [in_words(name, value) for name, value in computes_otherwise(baseline, run).items()]
    if lacks_whole_batch(run, baseline):
        unfair.append(f"batch {batch_of_baseline(baseline):g} instead of {batch_of_baseline(run):g}")
    return unfair


def _differ(first: object, second: object) -> bool:
    """Whether both are known, and not the same."""
    return first is not None and second is not None and first != second


def processor_of(run: RunView) -> str:
    """The name of the CPU or of the accelerators on which a real run has trained; empty if it is not known."""
    hardware = run.record.get("hardware") or {}
    return str(hardware.get("accelerator" if _is_accelerated(run) else "cpu") or "")


def _is_accelerated(run: RunView) -> bool:
    device = run.record.get("device")
    return isinstance(device, dict) and device.get("chosen") != "cpu"


def _hardware(run: RunView) -> object:
    """What must be equal for a speedup. A script chooses itself how many of a machine's cores and GPUs it uses."""
    if run.is_script:
        return run.record["script"].get("accelerators") if _is_accelerated(run) else processor_of(run)
    return run.record.get("hardware")


def _device(run: RunView) -> object:
    """The profile of a simulation, or the kind of a real device."""
    if run.clock == "simulated":
        return run.specification["cluster"].get("profile")
    return (run.record.get("device") or {}).get("chosen")


def _weight_count(run: RunView) -> int | None:
    """The number of the model's trainable weights; None where it depends on the way of training."""
    depends = run.specification.get("lora") or run.acts or run.is_script
    return None if depends else (run.record.get("model") or {}).get("parameters")


def conditions(series: Sequence[Series]) -> tuple[str, ...]:
    """The conditions in the order of the runs, if some strategy ran under several; otherwise nothing.

    The baseline has no condition: it is one worker with all the data.
    """
    series = [one for one in series if not one.is_baseline]
    if max(Counter(one.subject for one in series).values(), default=0) < 2:
        return ()
    return tuple(dict.fromkeys(one.condition for one in series))


def styled(series: Sequence[Series]) -> list[Series]:
    """Give each series its colour and dash."""
    looks = styles([one.strategy for one in series])
    return [replace(one, colour=colour, dash=dash) for one, (colour, dash) in zip(series, looks, strict=True)]


def styles(strategies: Sequence[str]) -> list[tuple[str, int]]:
    """For each line of a chart a colour, and its number among the lines of that colour.

    The first line that wants the colour of its strategy gets it. The others get the colour that fewest lines have.
    """
    own = strategy_colours(strategies)
    wanted = [own[name] for name in strategies]
    used, colours = Counter(set(wanted)), list(wanted)
    for place, colour in enumerate(wanted):
        if colour in wanted[:place] and colour != INK:
            colours[place] = min((colour, *COLOURS), key=used.__getitem__)
            used[colours[place]] += 1
    return [(colour, colours[:place].count(colour)) for place, colour in enumerate(colours)]


def strategy_colours(strategies: Sequence[str]) -> dict[str, str]:
    """The colour of each strategy: its own, or for an unknown name the next one that is free."""
    names = dict.fromkeys(strategies)
    known = {BASELINE: INK} | {name: colour for group, colour in zip(_RELATED, COLOURS, strict=True) for name in group}
    taken = {known[name] for name in names if name in known}
    spare = [colour for colour in COLOURS if colour not in taken] or COLOURS
    others = [name for name in names if name not in known]
    return {name: known.get(name) or spare[others.index(name) % len(spare)] for name in names}


def _one_per_seed(group: list[RunView]) -> tuple[RunView, ...]:
    """The latest run of each seed, or its latest finished one. A repeated seed must not make the interval narrower."""
    latest = sorted(group, key=lambda run: (run.finished, str(run.record.get("created", ""))))
    return tuple(sorted({run.seed: run for run in latest}.values(), key=lambda run: run.seed))


def _measured(planned: tuple[RunView, ...]) -> tuple[RunView, ...]:
    """Choose the finished runs, or all that have begun if one has failed: the lucky seeds would flatter a method."""
    begun = tuple(run for run in planned if run.status not in (NOT_BEGUN, DAMAGED))
    if any(run.status == "failed" for run in planned):
        return begun
    return tuple(run for run in planned if run.finished) or begun or planned


def has_own_strategy(run: RunView) -> bool:
    """Whether the strategy of a run is a class of your own."""
    return "strategy" in run.record.get("source", {}).get("names", ())


def factors_of(run: RunView) -> Json:
    """The options that decide to which series a run belongs."""
    return {key: value for key, value in without_memory(run.given_options).items() if key != "seed"}


def written_options(run: RunView) -> dict[str, LabelPart]:
    """All factors of a run as labels write them: ``{"workers": "8 workers", "strategy.topology": "ring"}``."""
    flat = flatten({**factors_of(run), "clock": run.clock})
    flat["faults"] = run.faults
    flat["algorithm"] = run.facts.get("algorithm")  # only for `_differing`: it follows from task and strategy
    flat["mesh"] = flat.get("mesh") and f"mesh {'×'.join(map(str, run.mesh))}"
    if flat.get(_TRANSPORT) == "auto":  # in a row's name, it would read as the strategy auto
        del flat[_TRANSPORT]
    flat[_STRAGGLERS] = flat.pop(_STRAGGLERS, None) and run.stragglers  # the last one in a label
    return {key: _text(key, value) for key, value in flat.items() if value not in (None, [], "")}


def _text(key: str, value: object) -> LabelPart:
    if key in _COUNTED:
        return LabelPart(f"{value} {key.removesuffix('s') if value == 1 else key}", key)
    is_own_name = key.startswith("strategy.") and isinstance(value, str) and key not in _WORDS  # such as ring or async
    if key in _UNNAMED or is_own_name:
        return LabelPart(str(value), key)
    word = _WORDS.get(key) or key.rpartition(".")[2]
    written = str(value) if key in _WORDS else write(value)
    return LabelPart(f"{word} {written}", key, word if written[:1].isdigit() else "")


def short(text: str) -> str:
    """Cut a long text, such as the edges of a graph, down to its beginning."""
    return cut(text, _MOST)


def _differing(own: dict[str, LabelPart], others: list[dict[str, LabelPart]]) -> dict[str, LabelPart]:
    """The factors in which any of the others differs; options of clusters and optimizers only within the same kind.

    The options of an optimizer can follow from the algorithm by which workers learn from acting.
    """

    def comparable(key: str, other: dict[str, LabelPart]) -> bool:
        if key not in other and other["task"].startswith("script/") and other["task"] != own["task"]:
            return False  # a script has few of our options
        if key.startswith("optimizer."):
            return all(other.get(kind) == own.get(kind) for kind in ("optimizer", "algorithm"))
        return not key.startswith("cluster") or other["clock"] == own["clock"]

    return {
        key: text if len(text) <= _MOST else LabelPart(short(text), key)
        for key, text in own.items()
        if key != "algorithm" and any(other.get(key) != text for other in others if comparable(key, other))
    }


def as_key(text: str) -> str:
    """Keys name files and are part of addresses, so they have only letters of English, digits and underscores."""
    return "_".join(re.findall(r"[a-z0-9]+", text.lower()))[:_LONGEST].strip("_") or "other"


def prefixes(texts: Sequence[str]) -> list[str]:
    """Beginnings of keys, all different: ``gossip_ring_`` for "gossip · ring"; empty if there is only one text."""
    if len(texts) < 2:
        return [""] * len(texts)
    found: dict[str, None] = {}
    for text in texts:
        plain = as_key(Label.of(text).bare)
        names = chain([f"{plain}_"], (f"{plain}_no_{number}_" for number in count(2)))
        found[next(name for name in names if name not in found)] = None
    return list(found)


def with_prefixes[T](groups: Mapping[str, T]) -> Iterator[tuple[str, str, T]]:
    """Yield the beginning of its keys, the name and the content of each group; see `prefixes`."""
    return zip(prefixes(list(groups)), groups, groups.values(), strict=True)
