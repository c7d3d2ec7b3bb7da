"""Compares two experiments as if the first were a stored run, without training either."""

import json
from pathlib import Path

from manyhands.runs.folder import RunFolder
from manyhands.trainer.recognition import verdict
from manyhands.trainer.recognition.fingerprint import Fingerprint
from manyhands.trainer.recognition.stored import StoredRun


def verdict_on(before, prepare_today, change_stored=lambda source: source):
    """Return the verdict on the experiment ``before``. It is recorded first, so ``prepare_today`` may edit its code."""
    record = {
        "specification": before.specification.to_json(),
        "metrics": [metric.to_json() for metric in before.task.metrics],
        "source": change_stored(Fingerprint(before).source),
    }
    stored = StoredRun(RunFolder(Path("no such run")), json.loads(json.dumps(record)))
    return verdict.verdict_on(stored, Fingerprint(prepare_today()))
