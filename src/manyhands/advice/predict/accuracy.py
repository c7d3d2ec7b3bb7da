"""How accurate predictions are: errors and ranking, as numbers, tables, sentences and a document."""

import math
import random
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean

import numpy as np

from manyhands.advice.predict.validate import CaseOutcome
from manyhands.clusters.simulated.hardware.profile import DeviceProfile
from manyhands.report.builders.bench import written_table
from manyhands.report.renderers.text_tables import to_markdown
from manyhands.studies.bench.results import Result, ResultColumn, ResultTable, Row, Spread
from manyhands.utils.errors import UserError

RESAMPLES = 10_000
DISTURBED = 0.1
"""cores; a message that finds its core taken waits for up to a tick of the kernel, 4 ms"""
BEGIN, END = "<!-- written by hand: begin -->", "<!-- written by hand: end -->"
PLACEHOLDER = "Explain here where the model fails, and why."


@dataclass(frozen=True, kw_only=True)
class Accuracy:
    """Accuracy of predictions over several configurations. The error of a prediction p is p / mean measured - 1."""

    configurations: int
    repeats: int
    bias: float
    """mean error"""
    mape: float
    """mean absolute error"""
    p90: float
    """90 % quantile of the absolute errors"""
    worst: float
    tau: float
    """Kendall's τ-b of the ranking (https://doi.org/10.1093/biomet/33.3.239); 0 if all configurations are equal"""
    noise: float
    """mean error when the other repeats predict one repeat: no prediction of a single run can be better"""

    @classmethod
    def of(cls, predicted: Sequence[float], measured: Sequence[Sequence[float]]) -> "Accuracy":
        """``measured`` has at least two repeats for each configuration."""
        means = [fmean(repeats) for repeats in measured]
        errors = [guess / mean - 1 for guess, mean in zip(predicted, means, strict=True)]
        sizes = np.abs(errors)
        return cls(
            configurations=len(errors),
            repeats=min(map(len, measured)),
            bias=fmean(errors),
            mape=fmean(sizes),
            p90=float(np.quantile(sizes, 0.9)),
            worst=float(max(sizes)),
            tau=_tau(predicted, means),
            noise=fmean([leave_one_out(repeats) for repeats in measured]),
        )


def leave_one_out(repeats: Sequence[float]) -> float:
    """The mean relative error when the mean of the other repeats predicts each repeat."""
    total, others = math.fsum(repeats), len(repeats) - 1
    return fmean([abs((total - one) / others / one - 1) for one in repeats])


def _tau(predicted: Sequence[float], means: Sequence[float]) -> float:
    if len(means) < 2:
        return 0.0
    from scipy.stats import kendalltau

    tau = float(kendalltau(predicted, means).statistic)
    return 0.0 if math.isnan(tau) else tau


def mape_interval(predicted: Sequence[float], measured: Sequence[Sequence[float]]) -> tuple[float, float]:
    """95 % interval of the MAPE, from a percentile bootstrap that draws configurations, and then repeats of each."""
    generator, means = random.Random(0), []
    pairs = list(zip(predicted, measured, strict=True))
    for _ in range(RESAMPLES if len(pairs) < 50 else RESAMPLES // 10):
        drawn = generator.choices(pairs, k=len(pairs))
        means.append(
            fmean([abs(guess / fmean(generator.choices(repeats, k=len(repeats))) - 1) for guess, repeats in drawn])
        )
    low, high = np.quantile(means, (0.025, 0.975))
    return float(low), float(high)


# ---- tables and sentences

CONFIGURATIONS = (
    ResultColumn("configuration", "Configuration", short="configuration"),
    ResultColumn("predicted", "Predicted step", short="predicted", unit="s").means("Predicted before any real run."),
    ResultColumn("measured", "Measured step", short="measured", unit="s").means("Median and quartiles of the repeats."),
    ResultColumn("error", "Error", short="error", unit="share").means("predicted / mean measured - 1."),
    ResultColumn("error_then", "Corrected error", short="corrected", unit="share").means(
        "The error after the prediction is corrected for the speed of the machine right before each run."
    ),
    ResultColumn("noise", "Noise", unit="share").means("Error when the mean of the other repeats predicts a repeat."),
    ResultColumn("bytes", "Bytes per step, predicted", unit="B").means("Algorithmic bytes that all nodes send."),
    ResultColumn("counted", "Bytes per step, ledger", unit="B").means("Algorithmic bytes that all nodes send."),
    ResultColumn("wire", "Bytes on the wire, predicted", unit="B").means("With headers and acknowledgements."),
    ResultColumn("kernel", "Bytes on the wire, measured", unit="B").means("From the kernel's counters."),
)
GROUPS = (
    ResultColumn("group", "Group", short="group"),
    ResultColumn("n", "Configurations", short="n"),
    ResultColumn("bias", "Bias", short="bias", unit="share").means("Mean error."),
    ResultColumn("bias_then", "Corrected bias", unit="share").means(
        "The bias after predictions are corrected for the speed of the machine right before each run."
    ),
    ResultColumn("mape", "MAPE", short="MAPE", unit="share").means("Mean absolute error."),
    ResultColumn("mape_then", "Corrected MAPE", short="corrected", unit="share").means(
        "The MAPE after predictions are corrected for the speed of the machine right before each run."
    ),
    ResultColumn("p90", "P90", short="P90", unit="share").means("90 % quantile of the absolute errors."),
    ResultColumn("worst", "Worst", short="worst", unit="share").means("Largest absolute error."),
    ResultColumn("tau", "Kendall's τ", short="τ").means("τ-b of the ranking of the configurations."),
    ResultColumn("noise", "Noise floor", short="noise", unit="share").means(
        "Mean error when the mean of the other repeats predicts a repeat."
    ),
)
FACTORS: Sequence[Callable[[CaseOutcome], str]] = (
    lambda outcome: "all",
    lambda outcome: outcome.case.task,
    lambda outcome: outcome.case.strategy,
    lambda outcome: f"{outcome.case.workers} workers",
    lambda outcome: outcome.case.network,
    lambda outcome: f"straggler {outcome.case.slow}" if outcome.case.slow else "no straggler",
)


def report(result: Result, outcomes: Sequence[CaseOutcome]) -> Accuracy:
    """Add tables and sentences to the result of a validation. Returns the accuracy over all configurations.

    Runs of one worker alone are controls and do not count.
    """
    controls = [one for one in outcomes if one.case.strategy == "single"]
    compared = [one for one in outcomes if one.case.strategy != "single"]
    predicted, measured = [one.prediction.seconds for one in compared], [one.seconds for one in compared]
    whole, corrected = Accuracy.of(predicted, measured), Accuracy.of([one.corrected for one in compared], measured)
    low, high = mape_interval(predicted, measured)
    result.tables = [
        ResultTable(
            key="accuracy", title="Accuracy of the predicted step time", columns=GROUPS, rows=_groups(compared)
        ),
        _configurations("configurations", "All configurations", compared),
        _configurations("controls", "One worker alone: how the machine changed", controls),
    ]
    slowest, fastest = np.quantile([run.drift for one in outcomes for run in one.measurements], (0.95, 0.05))
    alone = ", ".join(f"{one.error:+.1%} ({one.case.task})" for one in controls)
    result.sentences = [
        f"Step time: MAPE {whole.mape:.1%} (95 % interval {low:.1%} to {high:.1%}), bias {whole.bias:+.1%}, P90 "
        f"{whole.p90:.1%}, worst {whole.worst:.1%}, Kendall's τ {whole.tau:.3f}, for {whole.configurations} "
        f"configurations with {whole.repeats} repeats each. Noise floor {whole.noise:.1%}.",
        _bytes_sentence(compared),
        f"The speed of the machine changed: right before each run, computing took {fastest:.2f} to {slowest:.2f} times "
        "as long as during calibration (5 % and 95 % quantiles). If predictions are corrected for this: MAPE "
        f"{corrected.mape:.1%}, bias {corrected.bias:+.1%}, P90 {corrected.p90:.1%}, worst {corrected.worst:.1%}, τ "
        f"{corrected.tau:.3f}.",
        f"One worker alone, without communication: the error is {alone}.",
    ]
    runs = [run for one in outcomes for run in one.measurements]
    if disturbed := sum(run.disturbance > DISTURBED for run in runs):
        result.sentences.append(
            f"The machine was not quiet: in {disturbed} of {len(runs)} runs, other "
            f"programs or virtual machines took more than {DISTURBED:g} of a core. That makes real runs slower."
        )
    return whole


def _bytes_sentence(outcomes: Sequence[CaseOutcome]) -> str:
    runs = [(one.prediction, run) for one in outcomes for run in one.measurements]
    ledger = max(abs(prediction.bytes / run.bytes - 1) for prediction, run in runs)
    kernel = max([abs(run.wire_bytes / run.kernel_bytes - 1) for _, run in runs if run.kernel_bytes], default=0.0)
    return (
        f"Bytes: predictions and ledger differ by at most {ledger:.1%}. On the wire, predictions and the kernel's "
        f"counters differ by at most {kernel:.1%}."
    )


def _groups(outcomes: Sequence[CaseOutcome]) -> list[Row]:
    rows: list[Row] = []
    for key in FACTORS:
        for name in dict.fromkeys(map(key, outcomes)):
            group = [one for one in outcomes if key(one) == name]
            accuracy = Accuracy.of([one.prediction.seconds for one in group], [one.seconds for one in group])
            rows.append(
                {
                    "group": name,
                    "n": len(group),
                    "bias": accuracy.bias,
                    "bias_then": fmean([one.corrected_error for one in group]),
                    "mape": accuracy.mape,
                    "mape_then": fmean([abs(one.corrected_error) for one in group]),
                    "p90": accuracy.p90,
                    "worst": accuracy.worst,
                    "tau": round(accuracy.tau, 3),
                    "noise": accuracy.noise,
                }
            )
    return rows


def _configurations(key: str, title: str, outcomes: Sequence[CaseOutcome]) -> ResultTable:
    rows: list[Row] = []
    for one in outcomes:
        kernel = [run.kernel_bytes for run in one.measurements if run.kernel_bytes is not None]
        rows.append(
            {
                "configuration": str(one.case),
                "predicted": one.prediction.seconds,
                "measured": Spread.of(one.seconds),
                "error": one.error,
                "error_then": one.corrected_error,
                "noise": leave_one_out(one.seconds),
                "bytes": one.prediction.bytes,
                "counted": fmean([run.bytes for run in one.measurements]),
                "wire": fmean([run.wire_bytes for run in one.measurements]),
                "kernel": fmean(kernel) if kernel else None,
            }
        )
    return ResultTable(key=key, title=title, columns=CONFIGURATIONS, rows=rows)


# ---- the document


def write_document(path: Path, result: Result, profiles: Mapping[str, Path]) -> None:
    """Write the findings as a Markdown page. In an existing page, the text between the two marks stays.

    ``profiles`` maps tasks to the files of their profiles. Raises UserError if the page cannot be written.
    """
    try:
        before = path.read_text(encoding="utf-8") if path.exists() else ""
        found = re.search(f"{re.escape(BEGIN)}\n(.*?)\n{re.escape(END)}", before, re.DOTALL)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(_document(result, profiles, found[1] if found else PLACEHOLDER), encoding="utf-8")
    except OSError as error:
        raise UserError(f"cannot write {path}: {error.strerror}; name another file with --document") from None


def _document(result: Result, profiles: Mapping[str, Path], written: str) -> str:
    frozen = [DeviceProfile.load(str(path)) for path in profiles.values()]
    conditions = "\n".join(f"- {name}: {value}" for name, value in result.conditions.items())
    hashes = "\n".join(f"- `{profile.digest}`: {profile.description} ({profile.source})" for profile in frozen)
    sentences = "\n\n".join(result.sentences)
    tables = "\n".join(to_markdown(written_table(asdict(table))) for table in result.tables)
    return f"""# How accurate predictions are

This page compares predictions with real training runs. `manyhands validate --document` writes it, except for the part
on causes.

The predictions come from the simulation without training. It uses device profiles that were measured on one and two
nodes. The real runs use emulated hosts: processes in network namespaces, with limited links and a share of a core each.
They also have what the profiles do not cover: more workers, other bandwidths, other strategies and a straggler.

{sentences}

## Conditions

{conditions}

Profiles, by the first digits of the SHA-256 of their content:

{hashes}

## Where the model fails, and why

{BEGIN}
{written}
{END}

## The errors

{tables}"""
