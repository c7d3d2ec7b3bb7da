"""What a report says about the solution of an exercise: the answer to its question, the checks, and the code."""

from collections.abc import Callable, Iterator, Sequence

from manyhands.report import numbers
from manyhands.report.document import Block, Command, Facts, Priority, Section, Sentence, each_as
from manyhands.report.findings.roles import RoleTraffic, traffic_by_role
from manyhands.report.results.rows import Row
from manyhands.report.results.series import UNDISTURBED
from manyhands.report.results.target import aim, data_of
from manyhands.runs.format import SolutionRecord

MORE = 1.01
"""the ratio of bytes above which one node sends more than another"""


def answer_section(solution: SolutionRecord, rows: Sequence[Row]) -> Section:
    """Answer the question of the exercise from the runs of the solution, and say whether it has passed."""
    name = solution["strategy"]
    failed = [f"“{check['name']}”" for check in solution["checks"] if check["status"] == "failed"]
    verdict = f"{name} passes all {len(solution['checks'])} checks of the exercise “{solution['exercise']}”."
    if failed:
        verdict = f"{name} FAILS the check {numbers.listed(failed)}, so these numbers may be wrong."
    if solution["exercise"] not in QUESTIONS:  # it has no question
        return Section(blocks=[Sentence(verdict)])
    question, answer = QUESTIONS[solution["exercise"]]
    if not solution.get("with_answer", True):
        return Section(title=question, blocks=[Sentence(verdict)])
    finished = [row for row in rows if row.series.strategy == name and row.series.finished]
    finished.sort(key=lambda row: row.series.workers)
    points = list(answer(finished)) or ["No finished run answers this question."]
    return Section(title=question, blocks=[Sentence(verdict), *each_as("point", points, Priority.ESSENTIAL)])


def checks_and_code(solution: SolutionRecord) -> Iterator[Block]:
    results = [(check["name"], f"{check['status']}: {check['detail']}") for check in solution["checks"]]
    yield Facts([(name, result.removesuffix(": ")) for name, result in results])
    for file, text in solution["code"].items():
        yield Command(text.strip(), file, is_shell=False)


def _of_role(rows: Sequence[Row], role: str) -> list[RoleTraffic]:
    return [traffic for row in rows for traffic in traffic_by_role(row.series) if traffic.role == role]


def _model_bytes(traffic: RoleTraffic) -> int:
    return 4 * int(traffic.series.runs[0].record.get("model", {}).get("parameters") or 0)


def _sends(traffic: RoleTraffic) -> str:
    who = "each worker" if traffic.role == "worker" else "the server"
    return f"In {traffic.series.label.in_text}, {who} sends {numbers.size(traffic.sent)} per {traffic.unit}"


def _of_ring(rows: Sequence[Row]) -> Iterator[str]:
    workers = list(filter(_model_bytes, _of_role(rows, "worker")))
    for worker in workers:
        yield f"{_sends(worker)}, which is {worker.sent / _model_bytes(worker):.2f} times the model."
    if workers:
        yield "A ring sends 2 (N − 1) / N times the model. That grows with N, but it stays below twice the model."


def _of_central(rows: Sequence[Row]) -> Iterator[str]:
    pairs = [roles for row in rows if len(roles := traffic_by_role(row.series)) == 2 and roles[0].sent]
    if pairs and all(server.sent > MORE * worker.sent for worker, server in pairs):
        yield "The server has the most traffic. All messages share its one link, and the workers wait for them."
    for worker, server in pairs:
        yield (
            f"{_sends(server)}, {server.sent / worker.sent:.3g} times as much as a worker. "
            f"A {server.unit} takes {numbers.timed(server.seconds, server.series.clock)}."
        )


def _of_decentral(rows: Sequence[Row]) -> Iterator[str]:
    workers, above = list(filter(_model_bytes, _of_role(rows, "worker"))), set()
    for worker in workers:
        ring = 2 * (worker.nodes - 1) / worker.nodes * _model_bytes(worker)
        if worker.sent > MORE * ring:
            above.add(worker.nodes)
        yield f"{_sends(worker)}. In a ring, it sends {numbers.size(ring)}."
    if above:
        yield f"So here, it sends more than the ring with {numbers.listed([*map(str, sorted(above))])} workers."
    if workers:
        yield "Sending to all others takes N − 1 times the model, and a ring 2 (N − 1) / N. So it is more for N > 2."


def _of_averaging(rows: Sequence[Row]) -> Iterator[str]:
    rounds = {row: needed.at_most for row in rows if (needed := row.needed("rounds_to_target"))}
    usual = {row.series.subject: count for row, count in rounds.items() if row.series.condition == UNDISTURBED}
    for row in rows:
        if row.target is None:
            continue
        series = row.series
        name, target = series.label.in_text, aim(row.target, series.headline, data_of([series]))
        if row not in rounds:
            yield f"{name} does not reach {target}. Give it more --rounds, or a lower --target."
            continue
        sentence = f"{name} reaches {target} in round {rounds[row]:.3g}."
        if series.condition != UNDISTURBED and series.subject in usual:
            more = rounds[row] - usual[series.subject]
            sentence += f" That is {abs(more):.3g} {'fewer' if more < 0 else 'more'} than with iid data."
        yield sentence


QUESTIONS: dict[str, tuple[str, Callable[[Sequence[Row]], Iterator[str]]]] = {
    "ring": ("How do a worker’s bytes per step change as N grows?", _of_ring),
    "central": ("Which node limits the speedup, and why?", _of_central),
    "decentral": ("For which N does it send more than the ring?", _of_decentral),
    "averaging": (
        "How many more rounds does the same accuracy take if the clients have different digits?",
        _of_averaging,
    ),
}
"""the question of each exercise, and the function that answers it from the rows of a solution"""
