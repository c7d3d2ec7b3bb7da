"""What the JSON files in the folders of runs and studies must contain, as far as manyhands reads them again.

``docs/reference/run-folder.md`` and ``fields.md`` explain all entries. Files may have more; entries that only people
read are not checked.
"""

import json
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Literal, NotRequired, TypedDict

from manyhands.utils.bounds import Count, Finite, NotNegative, Positive, Whole, WithinOne
from manyhands.utils.observations import Observations, short_digest

FORMAT = 3
"""of all stored files. `manyhands.runs.migrations` reads older ones; newer ones are refused"""
SHORT_LAST_BATCH = "each epoch ends with a batch of only "
"""the beginning of a warning in ``run.json``, by which reports know it"""
TESTED_ON_TRAINING_ROWS = "the test score may be too good: "
"""the beginning of the warning about test rows that are also training rows"""
UNUSED_OPTION = "an option may have had no effect: "
"""the beginning of the warning about a training option that a strategy of your own does not seem to use"""
DOUBTFUL_LAYERS = "the method may not suit the model: "
"""the beginning of the warning about the layers that a federated method keeps at the clients, or compares"""


class Formatted(TypedDict):
    """The main file of any folder."""

    format: Count


class Named(TypedDict):
    """A strategy or an optimizer, with its options."""

    name: str


class ClusterRecord(TypedDict):
    name: str
    slow: NotRequired[list[str]]


class SpecificationRecord(TypedDict):
    """What reports need; `manyhands.trainer.options.specification` reads all of it."""

    task: str
    strategy: Named
    cluster: ClusterRecord
    workers: Count
    seed: NotRequired[Whole]
    partition: NotRequired[str]
    faults: NotRequired[list[str]]


class DeviceRecord(TypedDict):
    """The device of a run."""

    chosen: str
    why: NotRequired[str]
    threads: NotRequired[Whole]


class PrecisionRecord(TypedDict):
    chosen: Literal["fp32", "tf32", "bf16", "fp16"]
    why: NotRequired[str]


class KernelsRecord(TypedDict):
    chosen: Literal["native", "winograd", "dense", "channels-last", "compiled", "cuda-graph", "torch"]
    why: NotRequired[str]


class EvaluationsRecord(TypedDict):
    """See ``dense_evaluation`` in `manyhands.trainer.options.overrides`."""

    dense: bool


EarlierRule = Literal[
    "first samples", "class numbers", "accents", "divided bytes", "guessed bytes", "one block", "linear head"
]
"""how an earlier release may have made the samples or the weights of a run; see ``trainer/stored/stored_task.py``"""


Evidence = Literal["written", "read", "earlier", "listed", "named"]
"""the reasons for which a run lists a file, the strongest first"""


class DigestRecord(TypedDict):
    """See `manyhands.trainer.recognition.digest`."""

    digest: str
    parts: dict[str, str]
    """the digest of each function, class and variable, by its name"""
    unknown: NotRequired[str]
    """why the object cannot be compared. Its ``digest`` is then random"""


class CodeRecord(TypedDict):
    """Your code in a run."""

    python: str
    roles: dict[str, DigestRecord]
    """such as ``the loss``"""
    optional: NotRequired[list[str]]
    """the roles that a later call may lack"""
    origin: str
    """the same for runs of one program, even if the earlier ones have changed what its code holds"""


class InputRecord(TypedDict):
    """A row of ``inputs.jsonl``; see `manyhands.trainer.recognition.files`."""

    path: str
    stamp: list[int]
    """the bytes, and the nanoseconds of the last change; empty if the file was missing"""
    evidence: Evidence
    content: NotRequired[str]


class SourceRecord(TypedDict):
    """See `manyhands.trainer.recognition.fingerprint`. A digest is None if the run's release did not store it."""

    manyhands: str
    files: dict[str, str]
    """digests of some settings of the task; earlier releases also have those of your code here"""
    data: str | None
    division: str | None
    sampling: str | None
    model: str | None
    own: list[str]
    names: dict[str, str]
    options: Observations
    versions: list[str]
    behaviour: Observations
    """the weights that the model has loaded. Earlier releases have one step of the task here"""
    code: NotRequired[CodeRecord]
    variant: NotRequired[str]
    """what else keeps runs apart in a report"""


class RecognisedRecord(TypedDict):
    """``recognised.json``: the later fingerprints of a run, the oldest first."""

    fingerprints: list[SourceRecord]


class MetricRecord(TypedDict):
    """See `manyhands.utils.measures.Measure`."""

    name: str
    higher_is_better: bool
    share: bool


class SamplesRecord(TypedDict):
    training: Whole
    validation: Whole
    test: Whole


class EnvironmentRecord(TypedDict):
    name: str
    steps: Whole
    """of all workers in an epoch"""
    episodes: Whole
    """of a test"""
    cut_off: NotRequired[Whole]
    """the steps after which the run ends an episode, if the environment has no limit of its own"""


class DivisionRecord(TypedDict):
    """How the workers get their samples."""

    parts: Count
    """workers that hold a copy of the model together have the same part"""
    partition: str
    by_client: bool
    """whether each part consists of whole datasets of the task's clients"""


class ScalingRecord(TypedDict):
    """What a run does to the first input."""

    divided_by_255: bool | None
    """None unless its type is uint8"""
    normalised: bool
    """with the task's mean and std"""


class OptimizerRecord(TypedDict):
    name: str
    own: bool
    """whether it is the task's optimizer of torch, and ``name`` its class"""
    rates: list[float]
    """the distinct learning rates of its groups, ascending, before any schedule"""
    server: str | None
    """the name of a federated server's own optimizer"""


class SchedulerRecord(TypedDict):
    after: Literal["step", "epoch", "round", "validation"] | None
    """when the task's scheduler steps; None if the run uses none"""
    schedule: str
    warm_up: NotNegative


class LayersRecord(TypedDict):
    """The layers that a federated method treats specially."""

    role: Literal["personal", "compared"]
    """whether they stay with the clients, or MOON compares their inputs"""
    names: list[str]
    share: NotRequired[NotNegative]
    """of the weights that are personal, 0 to 1"""


class UnderstoodRecord(TypedDict):
    """See `manyhands.trainer.results.understood`."""

    samples: SamplesRecord | None
    environment: EnvironmentRecord | None
    clients: Count | None
    division: DivisionRecord | None
    classes: Count | None
    scaling: ScalingRecord | None
    metric: MetricRecord
    reduction: Literal["mean", "sum"] | None
    optimizer: OptimizerRecord
    scheduler: SchedulerRecord
    schema: NotRequired[dict[str, Any] | None]
    """of a table, as in ``schema.json``"""
    layers: NotRequired[LayersRecord | None]


class NodeRecord(TypedDict):
    rank: Whole
    role: NotRequired[str]
    samples: NotRequired[Whole]


class ChangeRecord(TypedDict):
    """A moment at which workers have crashed or returned."""

    step: Whole
    seconds: NotNegative
    crashed: list[Whole]
    away: list[Whole]
    waited: NotRequired[NotNegative]
    outcomes: NotRequired[Whole]
    samplers: NotRequired[dict[int, dict[str, int]]]


class ElsewhereRecord(TypedDict):
    """The times of a run on another network."""

    name: str
    bandwidth: str
    seconds: list[NotNegative]
    early: NotRequired[list[NotNegative]]
    """the same for the evaluations within epochs"""
    checked: NotRequired[bool]
    """with code of your own: the times come from a training, or from a dry run that has repeated the run's own"""


class ScriptRecord(TypedDict):
    """The script that has trained a run in its own loop."""

    file: str
    intervals: NotRequired[list[Count]]
    """the steps between evaluations and between saves, if a library has told them"""
    sharded: NotRequired[bool]
    accumulation: NotRequired[Count]
    """the passes in a step of Trainer"""
    accelerators: NotRequired[list[str]]
    """the name of each kind that its machine has"""
    run: str
    """a random name, which the script's checkpoints have too"""


class HostPaceRecord(TypedDict):
    """A host of a script's run."""

    name: str
    ranks: Count
    seconds: Positive
    """of its step, without exchanges"""
    update: NotRequired[NotNegative]
    """the part of that step which comes after the backward pass, and so does not grow with the batch"""
    share: Positive
    """of the total batch"""


class PaceRecord(TypedDict):
    """The steps of all hosts, if a script had several workers."""

    unit: str
    """``host``, or ``worker`` if all ran on one host"""
    hosts: list[HostPaceRecord]
    seconds: Positive
    """of a step of the run, with its exchanges"""
    batch: Whole
    """the samples in that step; 0 if the script has not told them"""
    hides_waits: bool
    """whether the script has collective operations of its own in every step, whose waits count as computing"""
    efficiency: NotRequired[Positive]
    """the share of the steps in which one host is expected to reach the same loss, if that is known for the strategy"""


class StepRecord(TypedDict):
    """``step.json``: a step of a script at rank 0, without its communication."""

    steps: Count
    """that were timed"""
    seconds: NotNegative
    """the mean, from loading the batch to the end of the optimizer's step"""
    low: NotNegative
    high: NotNegative
    """the least and the greatest mean of a stretch of steps"""
    deviations: list[NotNegative]
    """the standard deviations of the mean of 1, 2, 4, … consecutive steps, in seconds"""
    shapes: list[list[Whole]]
    """of the trained parameters"""
    itemsize: Count
    """bytes of one of their numbers"""
    leads: list[NotNegative]
    """for each of them, the seconds from its gradient to the end of the backward pass"""
    update: NotRequired[NotNegative]
    """the seconds after the backward pass, which a smaller batch does not shorten"""
    gpu: NotRequired[str]
    free_memory: NotRequired[Whole]
    """bytes of that GPU which the script has never used"""
    used_memory: NotRequired[Whole]
    """the other bytes, with CUDA's context and the allocator's reserve"""
    kept_memory: NotRequired[Whole]
    """the part of the used bytes that the strategy kept"""
    round_trips: NotRequired[NotNegative]
    """the collective operations in a step that the script or its library makes with any strategy"""
    pace: NotRequired[PaceRecord]


class AutoRecord(TypedDict):
    """What ``auto`` has chosen, and why."""

    strategy: str
    offload: NotRequired[bool]
    reason: str


class NoisyRoundsRecord(TypedDict):
    noise: Positive
    rate: WithinOne
    rounds: Count


class EarlierRunRecord(TypedDict):
    """A training that has made the weights of ``--pretrained``. Of a file from elsewhere, only the path is known."""

    path: str
    task: NotRequired[str]
    epoch_length: NotRequired[Whole]
    clients: NotRequired[str]
    """a digest of the data and their split"""
    noisy_rounds: NotRequired[NoisyRoundsRecord]


class GrowingRecord(TypedDict):
    """The lengths of a run whose files do not fit its new length yet, and the checkpoint from which it goes on."""

    before: Count
    after: Count
    checkpoint: Whole | None


class RunRecord(Formatted):
    """``run.json``."""

    name: NotRequired[str]
    status: NotRequired[str]
    error: NotRequired[str | None]
    created: NotRequired[str]
    command: NotRequired[str | None]
    specification: SpecificationRecord
    versions: NotRequired[dict[str, Any]]
    hardware: NotRequired[dict[str, Any]]
    clock: NotRequired[Literal["simulated", "real"]]
    device: NotRequired[DeviceRecord]
    hints: NotRequired[list[str]]
    precision: NotRequired[PrecisionRecord]
    kernels: NotRequired[KernelsRecord]
    transport: NotRequired[str]
    model: NotRequired[dict[str, Any]]
    late_statistics: NotRequired[list[str]]
    has_default_metrics: NotRequired[bool]
    evaluations: NotRequired[EvaluationsRecord]
    source: NotRequired[SourceRecord]
    known_corrections: NotRequired[Whole]
    corrections: NotRequired[list[str]]
    earlier_rules: NotRequired[list[EarlierRule]]
    metrics: NotRequired[list[MetricRecord]]
    understood: NotRequired[UnderstoodRecord]
    nodes: NotRequired[list[NodeRecord]]
    method: NotRequired[dict[str, Any]]
    facts: NotRequired[dict[str, float | str | None]]
    warnings: NotRequired[list[str]]
    changes: NotRequired[list[ChangeRecord]]
    networks: NotRequired[list[ElsewhereRecord]]
    host: NotRequired[str]
    kept: NotRequired[Whole]
    earlier_runs: NotRequired[list[EarlierRunRecord]]
    generation: NotRequired[Whole]
    pretrained_digest: NotRequired[str]
    grown_from: NotRequired[list[Whole]]
    growing: NotRequired[GrowingRecord]
    spilled: NotRequired[Whole]
    script: NotRequired[ScriptRecord]
    auto: NotRequired[AutoRecord]


class SavedLedger(TypedDict):
    compute: Whole
    exposed: Whole
    hidden: Whole
    waiting: Whole
    compression: Whole
    evaluation: Whole
    bytes_sent: Whole
    bytes_received: Whole
    messages_sent: Whole
    segments_sent: Whole
    segments_received: Whole
    to: dict[int, Whole]
    staleness: dict[int, Whole]
    measured: Any
    measured_why: Any


class SavedSampler(TypedDict):
    passes: Whole
    offset: Whole
    drawn: Whole


class SavedNode(TypedDict):
    completed: Whole
    progress: NotNegative
    samples: Whole
    sampler: SavedSampler | None
    ledger: SavedLedger


class SavedCluster(TypedDict):
    now: Whole


class CheckpointRecord(TypedDict):
    """``state.json`` of a checkpoint. It is checked only if it has no checksum."""

    completed: Whole
    rows: Whole
    cluster: SavedCluster
    nodes: dict[int, SavedNode]


class TrialRecord(TypedDict):
    """A run with which a study has tuned a method."""

    method: str
    settings: str
    score: Finite | None
    seconds_to_target: NotNegative | None
    chosen: bool
    outcome: NotRequired[str]
    """``diverged`` or ``failed``, if it did not finish"""


class SeriesRecord(TypedDict):
    """The planned runs of a study that differ only in their seed, whether or not they have begun."""

    specification: SpecificationRecord
    seeds: dict[str, Whole]
    """by the name of the run's folder"""
    metrics: NotRequired[list[MetricRecord]]


class CheckRecord(TypedDict):
    """The result of one check of a strategy."""

    name: str
    status: str
    detail: str


class SolutionRecord(TypedDict):
    """A strategy that a study has checked as the solution of an exercise."""

    exercise: str
    strategy: str
    checks: list[CheckRecord]
    code: dict[str, str]
    """the text of each of its files, by name"""
    with_answer: NotRequired[bool]
    """whether the report answers the exercise's question; default: it does"""


class StudyRecord(Formatted):
    """``study.json``."""

    name: NotRequired[str]
    factors: NotRequired[list[str]]
    target: NotRequired[float | None]
    networks: NotRequired[list[str]]
    """those that it has asked about; its runs may have times on others, from an earlier study in the folder"""
    trials: NotRequired[list[TrialRecord]]
    series: NotRequired[list[SeriesRecord]]
    solutions: NotRequired[list[SolutionRecord]]
    runs: list[str]
    marks_left_out: NotRequired[bool]
    """whether each run in its folder that it leaves out has a mark; see `manyhands.studies.left_out`"""


class HistoryRow(TypedDict):
    """A line of ``history.jsonl``."""

    seconds: NotNegative
    completed: Whole
    epoch: Finite | None
    """None if a script has not said how many steps it takes"""
    samples: Whole
    overhead_bytes: NotRequired[Whole]
    train_loss: float | None
    test_loss: Finite | None
    test_accuracy: NotRequired[WithinOne | None]
    figures: NotRequired[dict[str, float]]
    logged: NotRequired[dict[str, float | None]]


class EarlyRow(TypedDict):
    """A line of ``early.jsonl``."""

    completed: NotNegative
    step: Count


class OrderRow(TypedDict):
    """A line of ``order.jsonl``."""

    completed: Whole
    nodes: dict[int, list[int]]


SiteState = Literal["open", "invited", "connected", "away", "refused", "finished"]
"""``open``: a place for a site that is invited later"""
TaskPart = Literal["model", "loss", "optimizer", "metrics", "normalisation", "strategy"]


class SiteTestRecord(TypedDict):
    """The last evaluation at a site."""

    completed: Whole
    loss: Finite | None
    metrics: dict[str, Finite | None]


class SiteRecord(TypedDict):
    rank: Whole
    name: str
    state: SiteState
    why: str
    since: str
    samples: Count | None
    """None until it has joined"""
    test_samples: Whole | None
    answered: Whole
    missed: Whole
    connections: Whole
    test: NotRequired[SiteTestRecord]
    differences: NotRequired[list[TaskPart]]
    """what is not as at the server"""


class SiteEventRecord(TypedDict):
    time: str
    site: str
    text: str


class SitesModelRecord(TypedDict):
    """What a site has found out about the model by trying it on samples."""

    weights: Count
    marks: dict[str, bool]
    """for buffers and frozen parameters: whether the model changes them itself"""
    called: list[str]
    """the dense layers and the final convolutions in the order in which they compute, unless the model shows it"""
    known: bool
    classes: list[str]
    metrics: NotRequired[list[str]]
    """the names of the default metrics, if they do not follow from the classes"""
    kernels: Literal["native", "winograd", "dense", "channels-last", "cuda-graph", "torch"]


class SitesRecord(TypedDict):
    """``sites.json``"""

    run: str
    updated: NotRequired[str]
    sites: list[SiteRecord]
    events: list[SiteEventRecord]
    model: SitesModelRecord | None


class ResultColumnRecord(TypedDict):
    key: str
    heading: str
    unit: str
    meaning: NotRequired[str]


class ResultTableRecord(TypedDict):
    key: str
    title: str
    words: str
    columns: list[ResultColumnRecord]
    rows: list[dict[str, Any]]


class ResultRecord(Formatted):
    """``result.json`` of a benchmark."""

    kind: str
    title: str
    status: str
    conditions: dict[str, str]
    clock: NotRequired[Literal["simulated", "real"]]
    profile: NotRequired[str]
    versions: NotRequired[dict[str, Any]]
    hardware: NotRequired[dict[str, Any]]
    tables: list[ResultTableRecord]
    sentences: list[str]
    notes: list[str]


class ClientsRow(TypedDict):
    """A line of ``clients.jsonl``."""

    completed: Whole
    ranks: list[Whole]
    train_loss: list[Any]
    own_loss: list[Any]
    own_accuracy: list[Any]
    loss: list[Any]
    accuracy: list[Any]
    train_set_loss: NotRequired[list[Any]]
    train_set_accuracy: NotRequired[list[Any]]


class WorkersRow(TypedDict):
    """A line of ``workers.jsonl``."""

    completed: Whole
    train_loss: list[Any]
    train_set_loss: NotRequired[list[Any]]
    train_set_accuracy: NotRequired[list[Any]]


class Seconds(TypedDict):
    compute: Finite
    acting: NotRequired[Finite]
    exposed_communication: Finite
    hidden_communication: Finite
    waiting: Finite
    compression: NotRequired[Finite]
    evaluation: NotRequired[Finite]


class Directions(TypedDict):
    sent: Finite
    received: Finite


class TrafficRecord(TypedDict):
    algorithmic: Directions
    wire: Directions
    measured: Directions | None


class OverheadRecord(TypedDict):
    bytes: Whole
    seconds: Finite


class ProcessorRecord(TypedDict):
    """What a real process got of the processor, in seconds of the measured time."""

    elapsed: Finite
    running: Finite
    """of the thread that computes"""
    queued: NotRequired[Finite]
    """in which that thread was ready, but had no core; only on Linux"""
    all_threads: Finite
    threads: Count
    """how many compute"""
    cores: Count
    """the physical ones on which it may run"""
    group: Whole
    """the same number for all processes that use the same cores"""


class MemoryPoint(TypedDict):
    """What a node held at the end of a call of its strategy."""

    call: str
    bytes: dict[str, Whole]
    """by kind"""


class AccountRecord(TypedDict):
    rank: Whole
    role: str
    seconds: Seconds
    bytes_sent: Finite
    bytes_received: Finite
    to: NotRequired[dict[int, Whole]]
    bytes: NotRequired[TrafficRecord]
    staleness: NotRequired[dict[int, Whole]]
    memory: NotRequired[dict[str, Whole]]
    memory_in_step: NotRequired[list[MemoryPoint]]
    passed: NotRequired[dict[str, Whole]]
    peak_memory: NotRequired[dict[str, Whole]]
    processor: NotRequired[ProcessorRecord]
    overheads: NotRequired[dict[str, OverheadRecord]]


class LedgerRecord(TypedDict):
    """``ledger.json``."""

    clock: Literal["simulated", "real"]
    seconds: Finite
    nodes: list[AccountRecord]


class SampleImage(TypedDict):
    worker: Whole
    png: str


class PartitionRecord(TypedDict):
    """``partition.json``."""

    partition: NotRequired[str]
    classes: list[str | int]
    counts: list[list[Whole]]
    test_samples: NotRequired[list[Whole]]
    sample_images: NotRequired[list[SampleImage]]


class Confused(TypedDict):
    true: Whole
    predicted: Whole
    count: Whole
    images: list[str]


class ClientMetricsRecord(TypedDict):
    """The part of ``evaluation.json`` that a federated run has with or without classes."""

    by_client: NotRequired[dict[str, list[Finite | None]]]


class EvaluationRecord(TypedDict):
    """``evaluation.json`` of a task with classes."""

    accuracy: Finite
    classes: list[str | int]
    per_class_accuracy: list[Finite | None]
    confusion: NotRequired[list[list[Whole]]]
    confused: NotRequired[list[Confused]]
    report: NotRequired[dict[str, dict[str, Finite]]]


EpisodeRecord = TypedDict("EpisodeRecord", {"return": Finite, "steps": Count, "pictures": list[str]})
"""``episode.json``"""


class OperationsOfWorkers(TypedDict):
    """What each node does in a step, for a number of workers."""

    batch: Finite
    steps: list[Finite] | None
    operations: list[list[Any]]
    programs: list[list[list[Whole]]]
    """the operations of a node before, in and after the repeated part, by place"""
    nodes: list[Whole]
    """the program of each node, by place"""


class OperationsRecord(TypedDict):
    """``operations.json``."""

    backend: dict[str, Finite | bool]
    same_steps: bool
    any_seed: NotRequired[bool]
    workers: dict[int, OperationsOfWorkers]


class UnplayableRecord(TypedDict):
    """``operations.json`` if the strategy cannot be played on another network."""

    unplayable: str


def clock_of(record: Mapping[str, Any]) -> str:
    """``simulated`` or ``real``, from ``run.json``."""
    usual = "simulated" if record["specification"]["cluster"]["name"] == "simulated" else "real"
    return str(record.get("clock", usual))


def without_memory(specification: Mapping[str, Any]) -> dict[str, Any]:
    """A specification without ``--memory``, which changes no result, and can be raised in the middle of a study."""
    cluster = {key: value for key, value in specification["cluster"].items() if key != "memory"}
    return {**specification, "cluster": cluster}


def identity(
    specification: Mapping[str, Any] | None, source: Mapping[str, Any], corrections: Sequence[str] = ()
) -> str:
    """A digest that two runs share if they agree in all of these, whatever their files are called."""
    parts = [list(corrections), source["data"], source["model"], sorted(source["files"].values()), *source["versions"]]
    if "variant" in source:
        parts.append(source["variant"])
    return short_digest(json.dumps([specification, parts], sort_keys=True))


def timestamp() -> str:
    """The present time, as stored files have it."""
    return datetime.now(UTC).isoformat(timespec="seconds")
