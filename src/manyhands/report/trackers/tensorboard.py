"""For TensorBoard: a file of events in each run folder. ``tensorboard --logdir runs`` shows them with their names.

The step is the number of samples, or of steps in environments. The wall time is the cluster's clock, so the axis
RELATIVE shows its hours. The exporter needs only the package ``tensorboard``, not TensorFlow or torch.
"""

import io
from collections.abc import Sequence
from pathlib import Path

from tensorboard.compat.proto.event_pb2 import Event, SourceMetadata
from tensorboard.compat.proto.summary_pb2 import Summary
from tensorboard.plugins.hparams import api_pb2, summary_v2
from tensorboard.summary.writer.record_writer import RecordWriter

from manyhands.report.trackers import Content, Scalars
from manyhands.runs.folder import RunFolder
from manyhands.runs.reading import RunView
from manyhands.utils.processes import shell

FILE = "events.out.tfevents.manyhands"
"""TensorBoard reads all files with ``tfevents`` in their name"""
METRICS = ("test_loss", "seconds", "bytes")
"""in the tab HPARAMS, next to the parameters and after the task's first metric, as far as they were measured"""


def export(runs: Sequence[RunView], folder: Path) -> str:
    """See `export_runs`."""
    for run in runs:
        RunFolder(run.folder).write_bytes(FILE, encode(Content.of(run), run))
    return shell.join(["tensorboard", "--logdir", str(folder)])


def encode(content: Content, run: RunView) -> bytes:
    """All events of a run."""
    status = {"finished": api_pb2.STATUS_SUCCESS, "failed": api_pb2.STATUS_FAILURE}
    ended = summary_v2.plugin_data_pb2.SessionEndInfo(
        status=status.get(run.status, api_pb2.STATUS_UNKNOWN), end_time_secs=content.ended
    )
    end = summary_v2.plugin_data_pb2.HParamsPluginData(session_end_info=ended)
    parameters = [summary_v2.HParam(name) for name in content.parameters]
    measured = {name for point in content.points for name in point.numbers}
    names = [name for name in dict.fromkeys([run.headline.key, *METRICS]) if name in measured]
    metrics = [summary_v2.Metric(name) for name in names]
    events = [
        Event(file_version="brain.Event:2", source_metadata=SourceMetadata(writer="manyhands")),
        Event(summary=summary_v2.hparams_config_pb(parameters, metrics, content.started)),
        Event(summary=summary_v2.hparams_pb(content.parameters, run.name, content.started)),
    ]
    events += map(_event, content.points)
    if content.points and content.class_accuracy:
        events.append(_event(content.of_classes))
    events.append(Event(wall_time=content.ended, summary=summary_v2._summary_pb(_END, end)))
    file = io.BytesIO()
    writer = RecordWriter(file)
    for event in events:
        event.wall_time = event.wall_time or content.started
        writer.write(event.SerializeToString())
    return file.getvalue()


_END = summary_v2.metadata.SESSION_END_INFO_TAG


def _event(point: Scalars) -> Event:
    values = [Summary.Value(tag=name, simple_value=value) for name, value in point.numbers.items()]
    return Event(step=point.step, wall_time=point.time, summary=Summary(value=values))
