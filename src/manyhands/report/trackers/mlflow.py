"""For MLflow: runs with parameters, metrics and artifacts, at MLFLOW_TRACKING_URI or in a file next to the runs.

The step is the number of samples, or of steps in environments. The timestamps follow the cluster's clock. This needs
only ``mlflow-skinny``, which is MLflow without its viewer. Its usage reports are switched off.
"""

import logging
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, count
from pathlib import Path

os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")  # MLflow reads it when it is imported

import sqlalchemy  # noqa: F401 - needed for the file next to the runs, but not installed by mlflow-skinny
from mlflow.entities import LifecycleStage, Metric, Param
from mlflow.exceptions import MlflowException
from mlflow.tracking import MlflowClient

from manyhands.report.trackers import Content
from manyhands.runs.client_models import CLIENT_MODELS
from manyhands.runs.reading import RunView
from manyhands.utils.errors import UserError
from manyhands.utils.processes import shell

STORE, ARTIFACTS = "mlflow.db", "mlflow-artifacts"  # next to the runs
FOLDER = "manyhands.folder"  # the tag that identifies a run
FILES = (
    *("run.json", "evaluation.json", "ledger.json", "partition.json", "report.html"),
    *("model.safetensors", "model.json", "schema.json"),
)
LONGEST_KEY = 240  # MLflow takes 250 characters
STATUS = {"finished": "FINISHED", "failed": "FAILED", "stopped": "KILLED", "running": "RUNNING"}
_FORBIDDEN = re.compile(r"[^\w\-. /]")


def export(runs: Sequence[RunView], folder: Path) -> str:
    """See `export_runs`."""
    for logger in ("mlflow", "alembic"):
        logging.getLogger(logger).setLevel(logging.WARNING)  # otherwise they report every table
    uri = os.environ.get("MLFLOW_TRACKING_URI")
    place = None if uri else (folder / ARTIFACTS).resolve().as_uri()
    uri = uri or f"sqlite:///{(folder / STORE).resolve()}"
    try:
        client = MlflowClient(tracking_uri=uri)
        for run in runs:
            _write(client, run, place)
    except MlflowException as error:
        raise UserError(f"MLflow at {uri} reports an error: {str(error).splitlines()[0]}") from None
    served = uri.startswith(("http:", "https:", "databricks"))
    return uri if served else shell.join(["mlflow", "ui", "--backend-store-uri", uri])


def _write(client: MlflowClient, run: RunView, place: str | None) -> None:
    """Write one run, and replace an earlier export of the same folder."""
    content, folder = Content.of(run), str(run.folder.resolve())
    experiment = _experiment(client, run, place)
    pattern = re.sub("[^A-Za-z0-9/-]", "_", folder)  # filters have no way to escape quotes; _ matches any character
    for before in client.search_runs([experiment], f"tags.`{FOLDER}` LIKE '{pattern}'"):
        if before.data.tags[FOLDER] == folder:
            client.delete_run(before.info.run_id)
    tags = {FOLDER: folder, "mlflow.source.type": "LOCAL", "mlflow.source.name": "manyhands"}
    for name, key in (("mlflow.note.content", "command"), ("mlflow.source.git.commit", "revision")):
        if value := run.record.get(key):
            tags[name] = str(value)
    started, ended = round(1000 * content.started), round(1000 * content.ended)
    made = client.create_run(experiment, start_time=started, tags=tags, run_name=run.name).info.run_id
    keys = _keys(content.parameters)
    parameters = [Param(keys[name], str(value)) for name, value in content.parameters.items()]
    client.log_batch(made, metrics=list(_metrics(content)), params=parameters)
    for name in (*FILES, CLIENT_MODELS):
        if (run.folder / name).exists():
            client.log_artifact(made, str(run.folder / name))
    client.set_terminated(made, STATUS.get(run.status, "FINISHED"), ended)


def _experiment(client: MlflowClient, run: RunView, place: str | None) -> str:
    """The runs of a study are in one experiment with the name of its folder, all others in the experiment manyhands."""
    above = run.folder.resolve().parent
    name = above.name if (above / "study.json").exists() else "manyhands"
    if known := client.get_experiment_by_name(name):
        if known.lifecycle_stage == LifecycleStage.DELETED:  # it still holds its name
            _restore(client, known.experiment_id)
        return str(known.experiment_id)
    return str(client.create_experiment(name, artifact_location=f"{place}/{name}" if place else None))


def _restore(client: MlflowClient, experiment: str) -> None:
    """Bring back a deleted experiment, but not its runs, which MLflow restores with it."""
    client.restore_experiment(experiment)
    while runs := client.search_runs([experiment]):
        for run in runs:
            client.delete_run(run.info.run_id)


def _metrics(content: Content) -> Iterator[Metric]:
    points = [*content.points, content.of_classes]
    keys = _keys(name for point in points for name in point.numbers)
    for point in points:
        for name, value in point.numbers.items():
            yield Metric(keys[name], value, round(1000 * point.time), point.step)


def _keys(names: Iterable[str]) -> dict[str, str]:
    """For each name one that MLflow accepts, and that no other has. Those that it accepts as they are stay the same."""
    keys = {name: _plain(name) for name in names}
    taken = {name for name, key in keys.items() if key == name}
    for name in [name for name in keys if name not in taken]:
        numbered = (f"{keys[name]}_{number}" for number in count(2))
        keys[name] = next(key for key in chain([keys[name]], numbered) if key not in taken)
        taken.add(keys[name])
    return keys


def _plain(name: str) -> str:
    """MLflow takes a name as a path, so no part of it may be empty or only dots."""
    parts = _FORBIDDEN.sub("_", name[:LONGEST_KEY]).split("/")
    return "/".join(part if part.strip(".") else "_" * max(1, len(part)) for part in parts)
