"""What the workers and the servers of each series send and receive in one step or round."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

from manyhands.report import numbers
from manyhands.report.document import Table
from manyhands.report.results.series import Series
from manyhands.runs.files import finite
from manyhands.utils.grouping import group_by


@dataclass(frozen=True, kw_only=True)
class RoleTraffic:
    """The nodes of one role in the first run of a series. Bytes are those of an average node in one step or round."""

    series: Series
    role: str
    nodes: int
    unit: str
    """step or round"""
    count: int
    """the number of steps or rounds"""
    sent: float
    received: float
    seconds: float
    """the duration of a step or round"""


def traffic_by_role(series: Series) -> list[RoleTraffic]:
    """Return nothing unless the series has finished, has several nodes, and has counted its steps or rounds."""
    run = series.runs[0]
    if not (series.finished and run.history and run.ledger and len(run.ledger["nodes"]) > 1):
        return []
    last = run.history[-1]
    unit = "round" if last.get("round") else "step"
    if not (count := finite(last.get(unit))):
        return []
    return [
        RoleTraffic(
            series=series,
            role=role,
            nodes=len(nodes),
            unit=unit,
            count=int(count),
            sent=fmean(node["bytes_sent"] for node in nodes) / count,
            received=fmean(node["bytes_received"] for node in nodes) / count,
            seconds=run.ledger["seconds"] / count,
        )
        for role in ("worker", "server")
        if (nodes := [node for node in run.ledger["nodes"] if node["role"] == role])
    ]


def role_tables(all_series: Sequence[Series]) -> list[Table]:
    """Return a table for the series that count steps, and one for those that count rounds."""
    roles = [traffic for series in all_series for traffic in traffic_by_role(series)]
    seed = ", in the first seed" if any(series.has_several_seeds for series in all_series) else ""
    return [
        Table(
            key=f"bytes_per_{unit}",
            title=f"Bytes per {unit} of each role",
            words=f"The bytes are those of an average node of the role{seed}.",
            header=("Strategy", "Role", "Nodes", f"{unit.capitalize()}s", *_per(unit)),
            rows=list(map(_cells, of_unit)),
        )
        for unit, of_unit in group_by(roles, lambda traffic: traffic.unit).items()
    ]


def _per(unit: str) -> list[str]:
    return [f"{quantity} per {unit}" for quantity in ("Sent", "Received", "Time")]


def _cells(traffic: RoleTraffic) -> list[str]:
    return [
        traffic.series.label,
        traffic.role,
        f"{traffic.nodes:,}",
        f"{traffic.count:,}",
        numbers.size(traffic.sent),
        numbers.size(traffic.received),
        numbers.timed(traffic.seconds, traffic.series.clock),
    ]
