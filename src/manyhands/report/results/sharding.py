"""What a lab on sharding asks about a run: memory, bubble, bytes, and the distance from one worker's weights.

Each value has the formula of the textbooks beside it. G is the size of the trainable weights, and K·G that of the
optimizer's state. The mesh has n copies of the model, p stages and t workers in each layer.
"""

from typing import NamedTuple

from manyhands.report.results.computing import batch_of_baseline
from manyhands.report.results.series import has_own_strategy
from manyhands.report.results.twins import relative_difference
from manyhands.runs.memory import peak_bytes
from manyhands.runs.reading import BASELINE, RunView, final, time_shares, worker_accounts
from manyhands.utils.config.json_files import Json

SHARDING = ("zero", "pipeline", "tensor-parallel")
_COMPARED = (*SHARDING, "all-reduce", BASELINE)
"""the strategies that have formulas"""
_STATES = ("(2 + K) G", "(2 + K/n) G", "(1 + (1 + K)/n) G", "(2 + K) G/n")
"""for each stage of ZeRO (Rajbhandari et al. 2020, figure 1); 0 is plain data parallelism"""


class TextbookValue(NamedTuple):
    """A formula, and its value for a run if the run's files have all its symbols."""

    formula: str
    value: float | None = None


def is_sharded(run: RunView) -> bool:
    """Whether the workers of a run divide the model or its state, with a built-in method or with one of your own."""
    calls = {point["call"] for point in fullest_worker(run).get("memory_in_step", ())}
    return run.strategy in SHARDING or (has_own_strategy(run) and not calls.isdisjoint({"forward", "backward"}))


def fullest_worker(run: RunView) -> Json:
    """The ledger's entry of the worker that needs most memory; empty without a ledger."""
    accounts = worker_accounts(run)
    followed = [account for account in accounts if account.get("memory_in_step")]
    return max(followed or accounts, key=peak_bytes, default={})


def peak_memory(run: RunView) -> float | None:
    return peak_bytes(fullest_worker(run)) or None


def measured_memory(run: RunView) -> float | None:
    """The peak of the largest real process: on its GPU if it has one, and otherwise with Python and torch."""
    peaks = [account.get("peak_memory", {}) for account in worker_accounts(run)]
    return max((peak.get("gpu") or peak.get("process", 0) for peak in peaks), default=0) or None


def bubble(run: RunView) -> float | None:
    """The time in which the workers of a pipeline are idle, divided by that in which they compute."""
    shares = time_shares(run)
    return shares.waiting / shares.compute if run.mesh[1] > 1 and shares and shares.compute else None


def bytes_per_step(run: RunView) -> float | None:
    """What the busiest worker sends in a step."""
    accounts, steps = worker_accounts(run), final(run, "step")
    return max(account["bytes_sent"] for account in accounts) / steps if accounts and steps else None


def sees_same_batches(run: RunView, baseline: RunView) -> bool:
    """Whether one worker has taken its steps on the same samples, so that an exact method ends with its weights."""
    ours, theirs = run.specification, baseline.specification
    is_one_stream = bool(ours.get("total_batch")) or run.mesh[0] == 1
    is_alike = all(ours.get(key) == theirs.get(key) for key in ("seed", "samples", "epochs", "lr", "optimizer"))
    return is_one_stream and is_alike and batch_of_baseline(run) == batch_of_baseline(baseline)


def distance(run: RunView, baseline: RunView | None) -> float | None:
    """‖w − w₁‖ / ‖w₁‖ for the final weights of a run and of one worker; None if that has seen other batches."""
    if baseline is None or run.workers == 1 or not sees_same_batches(run, baseline):
        return None
    return relative_difference(run, baseline)


# ---- the formulas


def _model_bytes(run: RunView) -> int:
    return 4 * int(run.record.get("model", {}).get("parameters") or 0)


def _zero_stage(run: RunView) -> int:
    return int(run.specification["strategy"]["stage"]) if run.strategy == "zero" else 0


def _has_formulas(run: RunView) -> bool:
    return run.strategy in _COMPARED and not run.is_script and not run.specification.get("lora")


def _per_part(run: RunView) -> str:
    """The divisor for a worker's part of the model."""
    _, stages, ways = run.mesh
    return {(True, True): "/(p t)", (True, False): "/p", (False, True): "/t"}.get((stages > 1, ways > 1), "")


def predicted_memory(run: RunView) -> TextbookValue | None:
    """The weights, gradients and state, with the activations A as they were counted. It leaves out all buffers."""
    size, accounts, stage = _model_bytes(run), worker_accounts(run), _zero_stage(run)
    if not (_has_formulas(run) and size and accounts):
        return None
    copies, stages, ways = run.mesh
    state = sum(account.get("memory", {}).get("optimizer", 0) for account in accounts) / size / (1 if stage else copies)
    sharded = (0, state, 1 + state, 2 + state)[stage]
    multiple = 2 + state - sharded + sharded / copies
    activations = fullest_worker(run).get("memory", {}).get("activations", 0)
    return TextbookValue(f"{_STATES[stage]}{_per_part(run)} + A", multiple * size / (stages * ways) + activations)


def predicted_bubble(run: RunView) -> TextbookValue | None:
    """For equal stages, m micro-batches and v chunks (Narayanan et al. 2021; Qi et al. 2023 for zero-bubble)."""
    stages, strategy = run.mesh[1], run.specification["strategy"]
    if run.strategy != "pipeline" or stages == 1:
        return None
    wanted = strategy["micro_batches"] * (run.specification.get("accumulate") or 1)
    usual = (stages - 1) / max(1, min(wanted, batch_of_baseline(run) // run.mesh[0]))
    return {
        "gpipe": TextbookValue("(p − 1)/m", usual),
        "1f1b": TextbookValue("(p − 1)/m", usual),
        "interleaved": TextbookValue("(p − 1)/(v m)", usual / _chunks(run)),
        "zero-bubble": TextbookValue("(p − 1)/(3 m)", usual / 3),
    }.get(str(strategy["schedule"]).partition(":")[0])


def predicted_bytes(run: RunView) -> TextbookValue | None:
    """What the busiest worker sends in a step. X is the output of a block for a batch, as it was counted."""
    if not _has_formulas(run) or run.workers == 1:
        return None
    (copies, stages, ways), stage = run.mesh, _zero_stage(run)
    batches = run.specification.get("accumulate") or 1
    terms: dict[str, float] = {}
    if copies > 1:
        passes = (2, 2, 1 + batches, 3 * batches)[stage]
        terms[f"{passes} (n − 1)/n G{_per_part(run)}"] = passes * (copies - 1) / run.workers * _model_bytes(run)
    if stages > 1:
        messages = 2 * _chunks(run) - (stages == 2)  # the first stage sends nothing back, and the last nothing on
        terms["X" if messages == 1 else f"{messages} X"] = messages * _passed(run, "pipeline")
    if ways > 1:
        terms["4 L (t − 1)/t X"] = 4 * (ways - 1) / ways * _passed(run, "tensor")
    is_plain = run.specification.get("wire", "fp32") == "fp32" and "none" in _compression(run)
    return TextbookValue(" + ".join(terms), sum(terms.values()) if is_plain and all(terms.values()) else None)


def _passed(run: RunView, axis: str) -> float:
    """X in a pipeline, and L·X for split layers; 0 for the runs of earlier releases."""
    samples = batch_of_baseline(run) / run.mesh[0]
    return samples * float(max((one.get("passed", {}).get(axis, 0) for one in worker_accounts(run)), default=0))


def _chunks(run: RunView) -> int:
    name, _, options = str(run.specification["strategy"].get("schedule")).partition(":")
    return int(options.rpartition("=")[2] or 2) if name == "interleaved" else 1


def _compression(run: RunView) -> str:
    return str(run.specification["strategy"].get("compression", "none"))
