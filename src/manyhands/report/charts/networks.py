"""How soon each strategy would reach the target on other networks (``manyhands compare --network``)."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from itertools import groupby

from manyhands.report import numbers
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import Line, Point, lines
from manyhands.report.charts.learning import TIME, curves, tested
from manyhands.report.document import Figure, Table, TableColumn
from manyhands.report.results.length import are_equally_long
from manyhands.report.results.quantities import BY_KEY, Quantity
from manyhands.report.results.ranking import rank
from manyhands.report.results.rows import Row
from manyhands.report.results.series import Series, prefixes
from manyhands.report.results.target import Needed, aim, data_of, missed, too_far_apart
from manyhands.runs.statistics import Estimate, Interval, difference
from manyhands.trainer.options.networks import link_rate
from manyhands.utils.config.json_files import Json

BANDWIDTH = Axis(title="bandwidth of each worker", unit="bit/s", scale="steps", write=numbers.general)
ON_NETWORK = "learning_on_network"
ENOUGH = 1.1
"""how many times as long as the fastest strategy all-reduce may take"""


@dataclass(frozen=True, kw_only=True)
class ByNetwork:
    """Which strategy is the fastest on which network. Only those of the ranking compete, so all have equal workers."""

    series: Sequence[Series]
    """those with times on other networks, and the baseline if it has them"""
    left_out: Sequence[Series]
    target: float | None
    """None if the user has fixed the length: the times are then those of the whole training"""

    @classmethod
    def of(cls, rows: Sequence[Row]) -> "ByNetwork | None":
        """For the rows of one task; None unless several have times on the same networks that can be compared."""
        if not any(row.series.timed_networks for row in rows):
            return None
        ranked = [row.series for row in rank(rows).rivals if not row.series.is_baseline]
        names = next(filter(None, (one.timed_networks for one in ranked)), None)
        rivals = [one for one in ranked if one.timed_networks == names]
        alone = [row.series for row in rows if row.series.is_baseline and row.series.timed_networks == names]
        if not rivals or len(rivals) + len(alone) < 2:
            return None
        series, left_out = [*rivals, *alone], [one for one in ranked if one not in rivals]
        if not rows[0].target_leads and are_equally_long(series):
            return cls(series=series, left_out=left_out, target=None)
        if (target := rows[0].target) is None or all(missed(one, target) for one in rivals):
            return None
        return cls(series=series, left_out=left_out, target=target)

    def _missed(self, series: Series) -> str:
        return "" if self.target is None else missed(series, self.target)

    @property
    def _quantity(self) -> Quantity:
        return BY_KEY["seconds" if self.target is None else "seconds_to_target"]

    def _needed(self, series: Series) -> Needed | None:
        if self.target is None and (whole := self._quantity.estimate(series)):
            return Needed(Interval(whole.mean, whole.mean), whole)
        return self._quantity.needed(series, self.target)

    @cached_property
    def rates(self) -> dict[str, float]:
        """Bits per second of each network."""
        return {one["name"]: 8 * link_rate(one["bandwidth"]) for one in self.series[0].runs[0].record["networks"]}

    @cached_property
    def times(self) -> Mapping[str, Mapping[Series, Needed]]:
        """Seconds by network and series; slow networks first. Series that missed the target are absent."""
        found = {
            name: {one: time for one in self.series if (time := self._needed(one.on_network(name)))}
            for name in self.rates
        }
        order = sorted(found, key=lambda name: (self.rates[name], -next(iter(found[name].values())).at_most))
        return {name: found[name] for name in order}

    def time(self, network: str, series: Series) -> Estimate | None:
        """None also if only an interval is known."""
        needed = self.times[network].get(series)
        return needed.value if needed else None

    def text(self, network: str, series: Series) -> str:
        return self._missed(series) or self.times[network][series].text(numbers.duration)

    def fastest(self, network: str) -> Series:
        """Among those with several workers."""
        times = self.times[network]
        return min((one for one in times if not one.is_baseline), key=lambda one: times[one].at_most)

    def factor(self, network: str, among: Iterable[Series]) -> float | None:
        """How many times as long as the fastest the best of these takes; None unless both times are known."""
        times = self.times[network]
        own = min((times[one] for one in among if one in times), key=lambda time: time.at_most, default=None)
        best = self.time(network, self.fastest(network))
        return own.value.mean / best.mean if own and own.value and best and best.mean else None

    @property
    def all_reduce(self) -> list[Series]:
        """The series of all-reduce without compression."""
        return [one for one in self.series if one.is_plain_all_reduce]

    @property
    def baselines(self) -> list[Series]:
        return [one for one in self.series if one.is_baseline]

    @property
    def sentence(self) -> str:
        """From which network on all-reduce is enough, and what to use on slower ones."""
        names = list(self.times)
        if not self._has_all_times:
            return f"The evaluations are too far apart to say which strategy is the fastest on {numbers.listed(names)}."
        if self.only_all_reduce:
            return self._against_one_worker()
        slow = [place for place, name in enumerate(names) if not self._is_enough(name)]
        if not slow:
            return f"For this model, all-reduce is good enough on {numbers.listed(names)}."
        slower, faster = names[: slow[-1] + 1], names[slow[-1] + 1 :]
        winners = [
            f"{winner} on {numbers.listed(list(where))}"
            for winner, where in groupby(sorted(slower, key=self._first_win), key=self._winner)
        ]
        enough = f"all-reduce is good enough at {faster[0]} and above. Below that, " if faster else ""
        return f"For this model, {enough}the fastest is {'; '.join(winners)}."

    @property
    def _has_all_times(self) -> bool:
        return all(time.value is not None for times in self.times.values() for time in times.values())

    @property
    def only_all_reduce(self) -> bool:
        """Whether there is no other strategy with which all-reduce could be compared."""
        return len(self.all_reduce) + len(self.baselines) == len(self.series)

    def _against_one_worker(self) -> str:
        """On which networks all-reduce is faster than one worker."""
        many = f"{numbers.count(self.series[0].workers, 'worker')} with all-reduce"
        factors = {name: self.factor(name, self.baselines) for name in self.times}
        if None in factors.values():
            times = [f"{self.text(name, self.fastest(name))} on {name}" for name in self.times]
            return f"For this model, {many} need {numbers.listed(times)}."
        faster = [name for name, factor in factors.items() if factor and factor > 1]
        if len(faster) in (0, len(factors)):
            every = numbers.listed(list(factors))
            return f"For this model, {many} are {'faster' if faster else 'slower'} than one on {every}."
        slower = [name for name in factors if name not in faster]
        return (
            f"For this model, {many} are faster than one on {numbers.listed(faster)}, "
            f"but slower on {numbers.listed(slower)}."
        )

    def _is_enough(self, network: str) -> bool:
        """Whether all-reduce is nearly as fast as the best, which may be one worker."""
        usual, best = self.factor(network, self.all_reduce), self.factor(network, self.series)
        return usual is not None and best is not None and usual <= ENOUGH * best

    def _winner(self, network: str) -> str:
        alone = (self.factor(network, self.baselines) or 1) < 1
        return "one worker alone" if alone else self.fastest(network).variant.in_text

    def _first_win(self, network: str) -> int:
        """The place of the first network with the same winner."""
        return list(map(self._winner, self.times)).index(self._winner(network))

    def _as_fast(self, network: str) -> list[str]:
        """The names of the series whose difference to the fastest on this network could be due to chance."""
        best = self.fastest(network)
        timed = [one for one in self.series if self.time(network, one)]
        times = {one: self._quantity.by_seed(one.on_network(network), self.target) for one in timed}
        others = [one for one in times if best in times and one not in (best, *self.baselines)]
        gaps = {one: difference(times[one], times[best]) for one in others}
        return [one.variant.in_text for one, gap in gaps.items() if gap and gap.value.half and not gap.settled]

    def to_json(self) -> Json:
        """For programs: the seconds by network and label, each as {"mean", "half", "n"}."""
        return {
            name: {one.label: asdict(time) for one in self.series if (time := self.time(name, one))}
            for name in self.times
        }

    @property
    def table(self) -> Table:
        """The fastest strategy on each network."""
        usual = [] if self.only_all_reduce else self.all_reduce
        compared = {name: own for name, own in (("All-reduce", usual), ("One worker", self.baselines)) if own}
        words = ["Times are simulated.", *(["× is how many times as long they take."] if compared else [])]
        if self.target is None:
            words.append(f"They say nothing about the final {self.series[0].headline.name}.")
        if self._has_all_times and not self.only_all_reduce and self._is_enough(list(self.times)[-1]):
            words.append("Good enough means at most 10\u00a0% longer.")
        if all(len(one.runs) == 1 for one in self.series):
            words.append("One seed: other seeds may change the order.")
        for others, where in groupby(self.times, key=self._as_fast):
            if others:
                words.append(f"On {numbers.listed(list(where))}, {numbers.listed(others)} may be as fast.")
        if early := too_far_apart(self.series, self.target):
            words.append(early)
        if self.left_out:
            names = numbers.listed([one.variant.in_text for one in self.left_out])
            words.append(f"Not compared: {names}. What asynchronous strategies learn depends on the network.")
        first, title = self.series[0], "Training time"
        if self.target is not None:
            title = f"Time to {aim(self.target, first.headline, data_of(self.series))}"
        return Table(
            key="fastest_by_network",
            title=f"{title} by network",
            caption=f"{title} by network, simulated; a value with × is a time divided by the fastest time",
            is_ranking=True,
            columns=[TableColumn(), TableColumn(has_names=True), *[TableColumn()] * (1 + len(compared))],
            words=" ".join(words),
            header=("Network", f"Fastest with {numbers.count(first.workers, 'worker')}", "Time", *compared),
            rows=[
                [
                    name,
                    self.fastest(name).variant,
                    self.text(name, self.fastest(name)),
                    *(_ratio(self.factor(name, own)) for own in compared.values()),
                ]
                for name in self.times
            ],
        )

    @property
    @or_note("Time by bandwidth")
    def figures(self) -> list[Figure]:
        """The `figure`, or a note in its place."""
        return [self.figure]

    @cached_property
    def figure(self) -> Figure:
        """The time by bandwidth. Its table has all networks."""
        shown = {self.rates[name]: name for name in self.times}  # of those with equal bandwidth, the fastest
        drawn = [
            Line(
                name=one.variant,
                points=[Point(rate, self.time(name, one)) for rate, name in shown.items()],
                colour=one.colour,
                dash=one.dash,
            )
            for one in self.series
            if not self._missed(one)
        ]
        rows = [[one.variant, *(self.text(name, one) for name in self.times)] for one in self.series]
        caption = f"The same trainings, timed on {numbers.listed(list(shown.values()))}."
        if failed := [one.variant.in_text for one in self.series if self._missed(one)]:
            caption += f" {numbers.listed(failed)} missed the target with at least one seed."
        chart = lines(drawn, BANDWIDTH, replace(TIME, scale="log"))
        title = self._quantity.named(self.series[0].headline, self.target).heading
        return Figure(
            key="time_by_network",
            title=f"{title} by bandwidth",
            caption=caption,
            chart=replace(chart, header=("Strategy", *self.times), rows=rows),
            broad=True,
        )


@or_note("Other networks")
def network_figures(rows: Sequence[Row]) -> list[Figure]:
    """The time to the target by bandwidth, and the learning curves on each network."""
    if not (found := ByNetwork.of(rows)):
        return []
    figures, y, x = found.figures, tested(found.series)[0], replace(TIME, scale="log")
    for name, prefix in zip(found.times, prefixes(list(found.times)), strict=True):
        for one in curves([series.on_network(name) for series in found.series], y, x, found.target):
            figures.append(replace(one, key=f"{prefix}{ON_NETWORK}", name=ON_NETWORK, title=f"{one.title} on {name}"))
    return figures


def _ratio(value: float | None) -> str:
    """``3.42×``, ``61×`` if it is large, and ``3.4× faster`` if it is below 1."""
    if value and value < 1:
        return f"{numbers.factor(1 / value)}× faster"
    return f"{value:,.0f}×" if value and value >= 10 else numbers.times(value)
