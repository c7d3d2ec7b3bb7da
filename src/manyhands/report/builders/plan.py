"""The builder of a plan's sheet, from the content of ``plan.json``: the advice, and the tables of the layouts."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from math import inf
from operator import itemgetter
from pathlib import Path

from manyhands.report import numbers
from manyhands.report.builders.advice import answer_blocks, usage_section, winners_table
from manyhands.report.builders.sheets import read_checked, sheet
from manyhands.report.document import (
    Block,
    Priority,
    Section,
    Sentence,
    Table,
    TableColumn,
    each_as,
)
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import format_rate

PLAN = "plan.json"
SHOWN = 5
"""plans in the terminal, besides plain DDP"""
FAST = 400e9 / 8
"""bytes/s of a host; the published runs had faster networks than this"""
MARKS = {
    "R": "with recomputation",
    "I": "interleaved pipeline",
    "F": "in float32",
    "T": "in TF32",
    "!": "nearly fills the memory",
}
FEWER = "The same batch on fewer GPUs:"
LEARNING = "These change what the model learns, so they can need more steps:"


def _marks(row: Json) -> list[str]:
    marks = {"R": row["recompute"] == "full", "I": row["chunks"] > 1, "F": row["precision"] == "fp32"}
    marks |= {"T": row["precision"] == "tf32", "!": row["tight"], "*": row.get("why_not_train")}
    return [mark for mark, applies in marks.items() if applies]


def _name(row: Json) -> str:
    """Short enough for a table in 80 columns, also with three axes."""
    name = row["name"]
    if min(row["data"], row["tensor"], row["pipeline"]) > 1:
        name = name.replace(" ", "")
    has_one_axis = row["tensor"] == row["pipeline"] == 1
    if "cluster" in row and row["cluster"]["gpus"] > 1 and has_one_axis:
        name += f"×{row['cluster']['gpus']}"
    if row.get("gpu"):
        name += f", {row['gpu']}"
    return f"{name} {''.join(_marks(row))}".strip()


def _three_digits(value: float) -> str:
    return f"{float(f'{value:.3g}'):,.0f}" if value >= 100 else f"{value:.3g}"


def _columns(content: Json) -> dict[str, Callable[[Json], str]]:
    unit = "tokens" if content["model"]["context"] else "samples"
    return {
        "plan": _name,
        "batches": lambda row: f"{row['micro_batch']}×{row['accumulate']}",
        "step": lambda row: numbers.duration(row["seconds"]),
        f"{unit}/s": lambda row: _three_digits(row[f"{unit}_per_second"]),
        "MFU": lambda row: numbers.percent(row["mfu"], 0),
        "memory": lambda row: numbers.size(row["memory"]),
        "limit": lambda row: row["limit"] if row["fits"] else "too large",
    }


def _range(row: Json) -> str:
    return f"{numbers.duration(row['low'])} to {numbers.duration(row['high'])}"


def _local(content: Json) -> Json | None:
    """The best strategy with little communication."""
    local: Json | None = (content.get("ways") or {}).get("local")
    return local


def _recommended(content: Json) -> Json:
    """The row of the recommended plan. There are no ``ways`` for a given layout, or from the first releases."""
    ways = content.get("ways")
    best: Json = min([*content.get("fewer", ()), content["advised"]], key=itemgetter("seconds"))
    return ways[ways["best"]] if ways else best


def _about_fastest(content: Json) -> str:
    """Why the fastest plan is not advised, or a safer one if it nearly fills the memory."""
    fastest, advised, roomy = content["plans"][0], content["advised"], content["with_room"]
    if roomy and advised["tight"]:
        needs = f"{numbers.size(roomy['memory'])} and {numbers.duration(roomy['seconds'])}"
        return f"Safer: --layout {roomy['layout']}, with {needs}."
    if fastest["layout"] == advised["layout"] or _recommended(content) != advised or not fastest["fits"]:
        return ""
    why = "it is less simple, and hardly faster"
    if content["model"].get("lora") and fastest["tensor"] * fastest["pipeline"] > 1:
        why = "there are no settings for it with adapters"
    elif fastest["tight"]:
        why = f"it fills {numbers.percent(fastest['memory'] / content['cluster']['memory'], 0)} of the memory"
    return f"--layout {fastest['layout']} takes {numbers.duration(fastest['seconds'])}, but {why}."


def _whole_training(content: Json) -> str:
    best = _recommended(content)
    if not best["days"]:
        return ""
    unit = "tokens" if content["model"]["context"] else "samples"
    time = f"{_three_digits(best['days'])} days" if best["days"] >= 1 else numbers.duration(best["days"] * 86_400)
    cost = (
        "" if best["cost"] is None else f", and cost {_three_digits(best['cost'])} at {content['price']:g} per GPU-hour"
    )
    condition = ", without extra steps" if "strategy" in best else ""
    return f"{content['tokens']:,.0f} {unit} take {time}{cost}{condition}."


def _memory(content: Json) -> str:
    best = _recommended(content)
    has = (best.get("cluster") or content["cluster"])["memory"]
    kinds = ", ".join(f"{kind} {numbers.size(size)}" for kind, size in best["memory_by_kind"].items())
    room = f", of {numbers.size(has)} ({has / 2**30:.3g} GiB)" if has else ""
    if offloaded := best.get("offloaded"):
        kinds += f". It offloads {numbers.size(offloaded)} more to the host's memory"
    return f"Memory of the fullest GPU{room}: {kinds}."


def _job(content: Json) -> str:
    model, cluster = content["model"], content["cluster"]
    context = f" of {model['context']:,} tokens" if model["context"] else ""
    host = "a host" if cluster["hosts"] > 1 else "one host, without a network"
    links = []
    if cluster["per_host"] > 1:
        links.append(f"{format_rate(cluster['inside'])} within {host}")
    if cluster["hosts"] > 1:
        links.append(f"{format_rate(cluster['network'])} for each of {cluster['hosts']} hosts")
    if cluster["uplink"]:
        links.append(f"{format_rate(cluster['uplink'])} for each of {cluster['sites']} sites")
    links += [f"GPU {rank} taking {factor:g} times as long" for rank, factor in cluster["slow"].items()]
    trained = f" ({model['trained']:,} trained)" if model.get("trained", inf) < model["parameters"] else ""
    return (
        f"{model['name']}, {model['parameters']:,} parameters{trained}, "
        f"{numbers.count(content['batch'], 'sample')}{context} "
        f"per step, on {cluster['gpus']:,} × {', '.join([cluster['title'], *links])}."
    )


def _trust(content: Json) -> str:
    cluster = content["cluster"]
    if cluster["checked"]:
        between = min(cluster["network"], cluster["uplink"] or inf) if cluster["hosts"] > 1 else inf
        check = f"{cluster['title']} was checked against {cluster['checked']}"
        if between < FAST:
            check += ", which had faster networks"
        if content["model"].get("experts", False):
            check += ". For a mixture of experts, the range is a guess"
        return f"Predicted, not measured. {check}."
    return f"Predicted, not measured. {cluster['title']} was not checked against measurements: the range is a guess."


def _assumptions(content: Json, methods: Sequence[Json]) -> Iterator[str]:
    """Plans of earlier releases have none."""
    if software := content.get("software"):
        shown = {"loss": content["model"]["context"], "memory_format": content["model"]["convolutions"]}
        options = [f"--{key.replace('_', '-')} {value}" for key, value in software.items() if shown.get(key, True)]
        yield f"Planned with {' '.join(options)}."
    if (optimizer := content.get("optimizer")) and optimizer["replaces"]:
        usual = "own optimizer" if optimizer["replaces"] == "torch" else f"usual {optimizer['replaces']}"
        yield f"--optimizer {optimizer['name']} replaces the task's {usual}."
    if through_gloo := [row["name"] for row in methods if row.get("gloo")]:
        yield f"manyhands train sends the messages of {numbers.listed(through_gloo)} through Gloo, and so is slower."


def _notes(content: Json, rows: Sequence[Json], methods: Sequence[Json]) -> Iterator[str]:
    """What the tables of these plans and methods need explained, and what they do not show."""
    fewer = content.get("fewer", ())
    marks = {mark for row in (*rows, *fewer, *methods) for mark in _marks(row)}
    yield (
        "batches: samples in a micro-batch × micro-batches in a step. TP, PP, DP: tensor, pipeline, data parallelism."
        + "".join(f" {mark}: {meaning}." for mark, meaning in MARKS.items() if mark in marks)
    )
    if not content["advised"]["fits"]:
        yield "Without --layout, manyhands plan searches for one that fits."
    if (ddp := content["ddp"]) and ddp["fits"] and ddp["data"] > 1 and ddp["precision"] == "mixed":
        yield "DDP sends 16-bit gradients here; in PyTorch, that needs a hook."
    if reasons := dict.fromkeys(row["why_not_train"] for row in (*rows, *fewer) if row["why_not_train"]):
        yield f"* Not with manyhands train: {'; '.join(reasons)}."
    if methods and methods != [_local(content)]:
        yield f"The strategies are {numbers.listed([row['strategy'] for row in methods])}."
    if content.get("ways"):
        yield "For the commands of another plan, give its --layout, or see --json."
    if content.get("strategies") or not _local(content):
        yield from (f"Not predicted: {row['name']}: {row['why']}." for row in content["not_predicted"])
    if hidden := [row for row in content["plans"] if row not in rows]:
        slower = sum(row["fits"] for row in hidden)
        yield f"Not shown, but in --json: {slower} slower, {len(hidden) - slower} too large."
    if len(content["plans"]) > 1:
        yield "Not searched: hybrid sharding, context and expert parallelism, ZeRO-Offload."
    if impossible := [row for row in content["impossible"] if row["name"] != "DDP"]:
        first = f"{impossible[0]['name']}: {impossible[0]['why']}"
        more = f"; and {len(impossible) - 1} more" if len(impossible) > 1 else ""
        yield f"Skipped: {first}{more}."
    if not content["ddp"]:
        yield "Plain DDP is impossible: the batch cannot be divided among all GPUs."
    if content["cluster"]["slow"]:
        yield "In the table of the plans, all GPUs get equal shares of the batch."
    if content["cluster"]["float16"]:
        yield "Mixed precision is float16 on this GPU."
    yield from _assumptions(content, methods)
    yield _trust(content)


def _completed(content: Json, rows: Sequence[Json]) -> list[Json]:
    """With the advised plan and plain DDP."""
    found = list(rows)
    for row in (content["advised"], content["ddp"]):
        if row and row not in found:
            found.append(row)
    return sorted(found, key=lambda row: (not row["fits"], row["seconds"]))


def _methods(content: Json, *, in_brief: bool) -> list[Json]:
    """The strategies that change what is learned. ``in_brief``: only the best one, unless the user has named some."""
    if not (local := _local(content)):
        return list(content["methods"])
    if in_brief and not content["strategies"]:
        return [local]
    return [
        local,
        *(row for row in content["methods"] if (row["name"], row["strategy"]) != (local["name"], local["strategy"])),
    ]


# ---- the sheet


def read_plan(folder: Path) -> Json:
    """Raises UserError if ``plan.json`` is damaged or of a newer format."""
    return read_checked(folder / PLAN, "plan", plan_sheet, command="plan")


def plan_sheet(content: Json, lowest: Priority = Priority.DETAIL, *, trusted: bool = False) -> Section:
    """All plans with their memory by kind, after the advice. A terminal has only the fastest.

    ``trusted``: whether this program has made the content. Otherwise, no line is shown that runs code from files.
    """
    is_brief, plans, advice = lowest <= Priority.SCREEN, content["plans"], content.get("advice") or _advice_of(content)
    if is_brief:
        plans = [row for row in plans if row["fits"]][:SHOWN] or plans[:SHOWN]
    rows, methods = _completed(content, plans), _methods(content, in_brief=is_brief)
    has_rivals = len(advice.get("ways", ())) > 1
    same_steps = "All of them take the same steps with the same samples."
    blocks: list[Block] = [
        *(block for block in answer_blocks(advice) if has_rivals or not isinstance(block, Table)),
        *each_as("point", [_about_fastest(content), _whole_training(content)], Priority.SCREEN),
        replace(_of_plans(content, "plans", "Plans", same_steps, rows), caption=_job(content)),
        _of_plans(content, "fewer", "Fewer GPUs", FEWER, content.get("fewer", ())),
        _of_plans(content, "methods", "Other strategies", LEARNING, methods),
        _table(
            "impossible", "Skipped", "", {"mesh": itemgetter("name"), "why": itemgetter("why")}, content["impossible"]
        ),
        Sentence(_memory(content), "point", Priority.SCREEN),
        usage_section(advice, PLAN, trusted=trusted),
    ]
    if advice["by_bandwidth"]:
        blocks.append(winners_table(advice["by_bandwidth"]))
    best = _recommended(content)
    facts = [
        ("job", _job(content)),
        ("strategy", best["strategy"]) if "strategy" in best else ("layout", best["layout"]),
    ]
    return sheet(
        title=f"Plan for {content['model']['name']}",
        kind="Predicted, not measured",
        blocks=blocks,
        facts=facts,
        notes=each_as("note", _notes(content, rows, methods), Priority.SCREEN),
    ).down_to(lowest)


def _of_plans(content: Json, key: str, title: str, words: str, rows: Sequence[Json]) -> Table:
    main = _columns(content)
    more: dict[str, Callable[[Json], str]] = {"range": _range}
    if content["tokens"]:
        more["days"] = lambda row: _three_digits(row["days"])
    if content["price"] is not None:
        more["cost"] = lambda row: _three_digits(row["cost"])
    for kind in content["advised"]["memory_by_kind"]:
        more[kind] = _size_of(kind)
    columns = [*(TableColumn(short=name) for name in main), *[TableColumn(priority=Priority.OVERVIEW)] * len(more)]
    table = _table(key, title, words, main | more, rows)
    return replace(table, columns=columns, caption=words, priority=Priority.SCREEN, may_turn=True)


def _size_of(kind: str) -> Callable[[Json], str]:
    return lambda row: numbers.size(row["memory_by_kind"][kind])


def _table(key: str, title: str, words: str, columns: dict[str, Callable[[Json], str]], rows: Sequence[Json]) -> Table:
    header = [name[0].upper() + name[1:] for name in columns]
    cells = [[write(row) for write in columns.values()] for row in rows]
    return Table(key=key, title=title, words=words, header=header, rows=cells)


def _advice_of(content: Json) -> Json:
    """The advice of a plan that an earlier release has stored, which had one only in its rows."""
    best, local, rates = _recommended(content), _local(content), content["by_bandwidth"]
    step = f"{numbers.duration(best['seconds'])} per step ({_range(best)})"
    details = [f"{local['strategy']} is {local['verdict']}"] if local else []
    if warning := content.get("window_warning"):
        details.append(f"{warning}.")
    advice = {
        "sentence": f"Use {_name(best)}: {step}." if best["fits"] else f"{best['name']} does not fit.",
        "details": details,
        "recommendation": {key: best.get(key) for key in ("workers", "distribute", "unchanged")}
        if best is local
        else {},
        **dict.fromkeys(("notes", "options", "predictions", "by_bandwidth"), ()),
    }
    if not rates:
        return advice
    own = next(row["bits_per_second"] for row in rates if row["own"])
    chart = _chart_of(rates, content["cluster"])
    return advice | {"by_bandwidth": chart, "network": {"bandwidth": f"{own}bit/s"}, "work": "per step"}


def _chart_of(rates: Sequence[Json], cluster: Json) -> Json:
    """The chart of an advice, from an earlier plan's row for each bandwidth. The first releases have no ``use``."""
    machine = "site" if cluster["uplink"] else "host" if cluster["hosts"] > 1 else "GPU"
    legends = {"best": "best exact way", "alone": f"one {machine}", "local": "little communication"}
    keys = [key for key in legends if all(row.get(key) for row in rates)]
    uses = [
        row.get("use") or {"way": "best", "name": row["name"], "options": f"--layout {row['layout']}"} for row in rates
    ]
    return {
        "bandwidths": [row["bits_per_second"] for row in rates],
        "choices": [keys.index(use["way"]) if use["way"] in keys else 0 for use in uses],
        "winners": [f"{use['name']}: {use['options']}" for use in uses],
        "settings": [
            {"name": key, "legend": legends[key], "finalist": True, "seconds": [row[key] for row in rates]}
            for key in keys
        ],
        "machine": machine,
    }
