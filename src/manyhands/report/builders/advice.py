"""The builder of an advice's sheet, from its ``advice.json``."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import groupby, islice, pairwise
from math import sqrt
from pathlib import Path

from manyhands.report import numbers
from manyhands.report.builders.prediction import estimate_blocks, estimate_sheet
from manyhands.report.builders.sheets import read_checked, sheet
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.figure import Line, Point, layer, lines
from manyhands.report.charts.learning import TIME
from manyhands.report.charts.networks import BANDWIDTH
from manyhands.report.colours import INK
from manyhands.report.document import (
    Block,
    Command,
    Figure,
    Figures,
    Priority,
    RowMarks,
    Section,
    Sentence,
    Table,
    each_as,
)
from manyhands.report.results.series import styles
from manyhands.report.results.target import goal
from manyhands.runs.commands import quoted
from manyhands.runs.statistics import Interval
from manyhands.trainer.options.networks import link_rate
from manyhands.utils.config.json_files import Json, check_type
from manyhands.utils.config.units import format_rate
from manyhands.utils.measures import Measure

ADVICE = "advice.json"
HOURS = Axis(title="hours", write=numbers.plain)
_STRATEGY = r'strategy="(?!.*\.py)[\w:=,.-]+"(, \w+=(\d+|True|WEIGHT))*'
_HARMLESS = re.compile(
    rf"run = manyhands\.distribute\(model, optimizer, {_STRATEGY}(, steps_per_epoch=len\(loader\))?\)"
    rf"|trainer = Trainer\(model, args, train_dataset=data, {_STRATEGY}\)"
    r'|args = TrainingArguments\("out"(, \w+=(\d+|True))*\)'
    r"|--parallelism\.[\w .-]+"
    r"|manyhands plan (?!.*\.py)[\w ,./:=-]+"
    r"|manyhands launch --hosts \d+ --strategy auto SCRIPT\.py"
    r"|accelerate launch [\w -]+ SCRIPT\.py"
)
"""the lines to paste that run no code from files"""


def read_advice(folder: Path) -> Json:
    """Raises UserError if ``advice.json`` is damaged or of a newer format."""
    return read_checked(folder / ADVICE, "advice", _checked_sheet, command="advise")


def _checked_sheet(content: Json) -> Section:
    if content.get("budget"):
        check_type(int, content["epochs"])
        check_type(bool, content["budget"]["hurried"])
    if "status" in content:
        check_type(list[str], [content["status"], content["sentence"], *content["details"], *content["notes"]])
    return advice_sheet(content)


def advice_sheet(content: Json, *, trusted: bool = False) -> Section:
    """``trusted``: whether this program has made the content. Otherwise, no line is shown that runs code from files."""
    if "status" not in content:  # a quick estimate of an earlier release
        return estimate_sheet(content)
    blocks = [*answer_blocks(content), usage_section(content, ADVICE, trusted=trusted), *list(_tables(content))[1:]]
    if "reference" in content:
        blocks += estimate_blocks(content)
    return sheet(title=f"Advice for {content['task']}", kind="", blocks=blocks, facts=_facts(content))


def answer_blocks(content: Json) -> list[Block]:
    """The recommendation, the table of the ways, what qualifies them, and the chart."""
    return [
        Sentence(content["sentence"], "headline", Priority.ESSENTIAL),
        *each_as("point", [str(content.get("basis") or "")], Priority.ESSENTIAL),  # no prediction is shown without it
        *islice(_tables(content), 1),
        *each_as("point", content["details"], Priority.SCREEN),
        *each_as("note", content["notes"], Priority.SCREEN),
        *([Figures([_figure(content)])] if content["by_bandwidth"] else []),
    ]


def usage_section(content: Json, file: str, *, trusted: bool) -> Section:
    """What to change in a script, and the lines to copy. ``file`` has the content."""
    lines = _lines(content, trusted=trusted)
    steps: list[Block] = [*each_as("point", _setup(content), Priority.ESSENTIAL), *lines]
    if len(lines) < len(_lines(content, trusted=True)):
        steps.append(Sentence(f"The commands run code from a file, so only {file} has them.", "note"))
    return Section(title="Apply it", blocks=steps)


def _facts(content: Json) -> list[tuple[str, str]]:
    network, budget, profile = content["network"], content["budget"], content["profile"]
    facts = [
        ("task", str(content["task"])),
        ("network", f"{network['bandwidth']}, {network['latency']}"),
        ("profile", f"{profile['name']} ({profile['digest']})"),
    ]
    facts += [(str(name), str(value)) for name, value in content.get("conditions", {}).items()]
    if steps := content.get("steps"):
        facts.append(("steps", f"{steps:,.0f}"))
    if budget:
        facts.append(("budget", f"{numbers.duration(budget['spent'])} of {numbers.duration(float(budget['seconds']))}"))
    return facts


def _tables(content: Json) -> Iterator[Table]:
    if content.get("ways"):
        yield _ways(content)
    elif content["by_bandwidth"]:
        yield winners_table(content["by_bandwidth"])
    if content["options"] and "reference" not in content:
        yield _trained(content, content["options"])
    if content["predictions"]:
        yield _predicted(content)


def _ways(content: Json) -> Table:
    ways, work = content["ways"], content["work"]
    has_length = bool(ways[0]["training_seconds"])
    header = ["Way", "Ranks", "Step", "Range", "Speedup"]
    if has_length:
        header.insert(3, work.capitalize() if content["ends_at_target"] else "Training")

    def cells(way: Json) -> list[str]:
        times = [way["step_seconds"], way["training_seconds"]] if has_length else [way["step_seconds"]]
        spread = numbers.between(Interval(times[-1]["low"], times[-1]["high"]), numbers.duration)
        durations = [numbers.duration(time["value"]) for time in times]
        return [str(way["label"]), f"{way['workers']:,}", *durations, spread, numbers.times(way["speedup"]["value"])]

    words = f"The speedup compares the time {work}."
    if any(way["extra_steps"] for way in ways):
        words += " It includes the extra steps that fewer exchanges probably need."
    elif any(way["break_even"] for way in ways):
        words += " It does not include the extra steps that fewer exchanges may need."
    return Table(
        key="ways",
        title="Side by side",
        words=words,
        header=header,
        rows=list(map(cells, ways)),
        marks=[RowMarks(is_chosen=way["chosen"]) for way in ways],
        priority=Priority.ESSENTIAL,
        is_ranking=True,
    )


def _chosen(content: Json) -> Json:
    """The way to apply; empty if there is none. Earlier releases stored only a recommendation."""
    return content["recommendation"] or next((way for way in content.get("ways", ()) if way["chosen"]), {})


def _lines(content: Json, *, trusted: bool) -> list[Command]:
    """The lines that apply the advice, each after what it is for."""
    chosen = _chosen(content)
    keys = ["unchanged", "training_arguments", "launch", "torchtitan", "plan"]
    if chosen.get("workers", 1) > 1:
        keys += ["distribute", "trainer"]
    shown = {key: line for key in keys if (line := chosen.get(key)) and (trusted or _HARMLESS.fullmatch(line))}
    train = content.get("train") or chosen
    simulated, real, planned = chosen.get("command"), train.get("real_command"), chosen.get("train")
    if not trusted:
        simulated, real, planned = (quoted({"command": command}) for command in (simulated, real, planned))
    start = "Start your DDP script like this"
    if chosen.get("name") != "all-reduce":
        start += ", or change it as below, which may gain more"
    elif "unchanged" in shown and chosen["strategy"] != "all-reduce":  # distribute would gain nothing more
        shown = {key: line for key, line in shown.items() if key not in ("distribute", "trainer")}
    found = [
        (f"{start}:", shown.get("unchanged")),
        *_calls(shown, chosen, is_of_run=content.get("source") == "run"),
        ("For your loop with Accelerate, or for Trainer:", shown.get("launch")),
        (_with_remarks("For torchtitan 0.2", chosen.get("torchtitan_remarks")), shown.get("torchtitan")),
        ("For the settings:", shown.get("plan")),
        (_in_train(content.get("train")), real),
    ]
    lines = [Command(line, words, Priority.ESSENTIAL, is_shell=False) for words, line in found if line]
    if planned:
        words = _with_remarks("With manyhands train, and --cluster processes under torchrun", chosen["train_remarks"])
        lines.append(Command(planned, words, Priority.SCREEN if lines else Priority.ESSENTIAL, is_shell=False))
    return [*lines, Command(simulated, "To simulate it:")] if simulated else lines


def _with_remarks(words: str, remarks: list[str] | None) -> str:
    return f"{words} ({'; '.join(remarks)}):" if remarks else f"{words}:"


def _calls(shown: dict[str, str], chosen: Json, *, is_of_run: bool) -> Iterator[tuple[str, str]]:
    """The lines for Trainer and for a loop. The advice for a run has TrainingArguments only if it used Trainer."""
    arguments, trainer, loop = (shown.get(key, "") for key in ("training_arguments", "trainer", "distribute"))
    ours = "manyhands.integrations.transformers.Trainer"
    in_loop = "your loop, after fully_shard in each host" if chosen.get("shard") else "your loop"
    if not arguments:
        yield f"In {in_loop}, or with {ours}:" if trainer else f"In {in_loop}:", f"{loop}\n{trainer}".strip()
    elif not trainer:
        yield "Change these settings, in Trainer or in your loop:", arguments
    else:
        yield f"Keep your other arguments, and use {ours}:", f"{arguments}\n{trainer}"
        if chosen["accumulate"] > 1 and not chosen.get("shard"):
            in_loop += ", which accumulates with run.no_sync()"
        if not is_of_run:
            yield f"Or with the same settings in {in_loop}:", loop


def _in_train(train: Json | None) -> str:
    if not train:
        return "With manyhands train:"
    seconds = numbers.duration(train["seconds"])
    if train["differs"]:
        return f"manyhands train has its own kernels. There, use {train['phrase']} ({seconds}):"
    return f"With manyhands train, which has its own kernels and takes {seconds}:"


def _setup(content: Json) -> list[str]:
    """The sentence about the settings of a script, if there is one. A scheduler may ignore the optimizer's rate."""
    chosen = _chosen(content)
    if steps := chosen.get("setup"):
        return [f"In your script, {numbers.listed_clauses(steps)}."]
    if not chosen.get("lr"):
        return []
    length = f" for {numbers.count(chosen['epochs'], 'epoch')}" if "epochs" in chosen else ""
    rates = f"the learning rate {chosen['lr']:g}"
    if factor := chosen.get("lr_factor"):
        rates = "your learning rates" if factor == 1 else f"all your learning rates times {factor:g}"
    return [f"Train{length} with batches of {chosen['batch_size']:,} and {rates}."]


def _goal(content: Json) -> str:
    return goal(content["target"], Measure.from_json(content["metric"]))


def _setting(row: Json) -> list[str]:
    return [str(row["label"]), f"{row['workers']:,}", f"{row['batch_size']:,}"]


def _name(row: Json) -> str:
    name = str(row["legend"])
    return name if row["finalist"] else f"{name} *"


def _trained(content: Json, options: list[Json]) -> Table:
    def cells(row: Json) -> list[str]:
        seeds, reached = len(row["seeds"]), sum(seconds is not None for seconds in row["seeds"])
        return [
            *_setting(row),
            f"{row['lr']:g}",
            numbers.duration(row["seconds"]) if row["seconds"] else row["error"] or "dropped",
            numbers.times(row["speedup"] and row["speedup"]["value"]),
            str(seeds) if reached == seeds else f"{reached} of {seeds}",
        ]

    target = _goal(content)
    return Table(
        key="trained",
        title="What was trained",
        words="Times are simulated, and are means over seeds that the tuning has not used. Rows without such seeds "
        "have the time from their tuning, which is optimistic. A speedup compares the same seeds. The number after a "
        "strategy is its period.",
        header=[
            "Strategy",
            "Workers",
            "Batch",
            "Learning rate",
            f"Time to {target}",
            f"Speedup to {target}",
            "Fresh seeds",
        ],
        rows=list(map(cells, options)),
    )


def _predicted(content: Json) -> Table:
    return Table(
        key="predicted",
        title="What was predicted",
        words="These times do not include that more workers and longer periods often need more epochs.",
        header=["Strategy", "Workers", "Batch", "Epoch time", "Speedup per epoch"],
        rows=[
            [*_setting(row), numbers.duration(row["epoch_seconds"]), numbers.times(row["speedup"])]
            for row in content["predictions"]
        ],
    )


def _spans[Choice](choices: Sequence[Choice], bandwidths: Sequence[float]) -> list[tuple[Choice, float, float]]:
    """Each choice, with the least and the greatest bandwidth at which it is made."""
    groups = groupby(zip(choices, bandwidths, strict=True), key=lambda pair: pair[0])
    return [(choice, own[0][1], own[-1][1]) for choice, own in ((choice, list(own)) for choice, own in groups)]


def winners_table(by_bandwidth: Json) -> Table:
    words, settings = "", by_bandwidth["settings"]
    winners = by_bandwidth.get("winners") or [_name(settings[choice]) for choice in by_bandwidth["choices"]]
    if not all(row["finalist"] for row in settings):
        words = "* marks an estimate from the tuning alone. For a surer answer, ask again with that network."
    return Table(
        key="by_bandwidth",
        title="The winner by bandwidth",
        words=words,
        header=["Winner", "From", "To"],
        rows=[
            [str(winner), format_rate(low / 8), format_rate(high / 8)]
            for winner, low, high in _spans(winners, by_bandwidth["bandwidths"])
        ],
    )


def _figure(content: Json) -> Figure:
    """The times by bandwidth, below a strip in the colour of the choice. Those far above all choices are cut off."""
    found, own = content["by_bandwidth"], 8 * link_rate(content["network"]["bandwidth"])
    rows, bandwidths = found["settings"], found["bandwidths"]
    place = bandwidths.index(own)
    top = 5 * max(rows[choice]["seconds"][column] for column, choice in enumerate(found["choices"]))
    top = max(top, *(3 * row["seconds"][place] for row in rows))
    in_hours = min(row["seconds"][place] for row in rows) >= 3600
    unit, axis = (3600, HOURS) if in_hours else (1, TIME)
    colours = styles(["single" if _needs_no_link(row) else row["name"] for row in rows])
    chosen = found["choices"][place]
    drawn = [
        Line(
            name=_name(row),
            points=_points(row, bandwidths, top, unit, has_range=row is rows[chosen]),
            colour=colour,
            dash=dash,
        )
        for row, (colour, dash) in zip(rows, colours, strict=True)
    ]
    across = replace(BANDWIDTH, title=f"bandwidth of each {found.get('machine', 'host')}", scale="log")
    chart = lines(drawn, across, replace(axis, scale="log"))
    spans = _spans(found["choices"], bandwidths)
    ends = [spans[0][1], *(sqrt(left[2] * right[1]) for left, right in pairwise(spans)), spans[-1][2]]
    bands = [
        {"x": start, "end": end, "y": 1, "colour": drawn[choice].colour}
        for (choice, _, _), (start, end) in zip(spans, pairwise(ends), strict=True)
    ]
    yours = [{"x": own, "y": 1, "colour": INK}]
    upright = {"y": {"value": 0}, "y2": {"value": "height"}}
    behind = [
        layer("rect", {"y": {"value": 0}, "y2": {"value": 6}, "x2": {"field": "end"}}, data="bands", opacity=0.9),
        layer("rule", upright, data="yours", strokeDash=[2, 3]),
    ]
    mark = [{"x": own, "y": rows[chosen]["seconds"][place] / unit, "colour": drawn[chosen].colour}]
    above = [
        layer("point", {}, data="mark", filled=True, size=110, opacity=1),
        layer("text", {"text": {"value": "recommended"}, "color": {"value": INK}}, data="mark", dy=16),
    ]
    return Figure(
        key="winner_by_bandwidth",
        title=f"{'Hours' if in_hours else 'Time'} {content.get('work') or f'to {_goal(content)}'}, by bandwidth",
        caption="Lower is faster. The dotted line is your network; the latency is the same everywhere. The strip at "
        "the top shows which line is recommended at each bandwidth. That is not always the lowest line: a simpler "
        "setup is preferred if the faster one saves little time, or if the saving is uncertain. The band shows the "
        "range of times for the setup that is recommended for your network.",
        chart=chart.with_layers(above, {"bands": bands, "yours": yours, "mark": mark}, below=behind),
        broad=True,
    )


def _points(row: Json, bandwidths: list[float], top: float, unit: float, *, has_range: bool) -> list[Point]:
    """Up to ``top`` seconds, in a unit of so many seconds. Earlier releases stored no ranges."""
    columns = [row[key] for key in ("seconds", "low", "high") if key in row] if has_range else [row["seconds"]]
    return [
        Point(bandwidth, *(seconds / unit for seconds in times))
        for bandwidth, *times in zip(bandwidths, *columns, strict=True)
        if times[0] <= top
    ]


def _needs_no_link(row: Json) -> bool:
    return len(set(row["seconds"])) == 1
