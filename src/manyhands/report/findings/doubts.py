"""What a report says about results that may mislead: tested on training rows, doubtful settings, shared cores."""

from collections.abc import Iterable

from manyhands.report.findings.shared_cores import about_shared_cores
from manyhands.runs.format import DOUBTFUL_LAYERS, TESTED_ON_TRAINING_ROWS, UNUSED_OPTION
from manyhands.runs.reading import RunView


def doubts_about(runs: Iterable[RunView]) -> list[str]:
    """Return such warnings of these runs as sentences, each with its cause and remedy."""
    runs = list(runs)
    kinds = TESTED_ON_TRAINING_ROWS, UNUSED_OPTION, DOUBTFUL_LAYERS
    warnings = [warning for run in runs for warning in run.warnings if warning.startswith(kinds)]
    return [f"{warning[0].upper()}{warning[1:]}." for warning in dict.fromkeys(warnings)] + about_shared_cores(runs)
