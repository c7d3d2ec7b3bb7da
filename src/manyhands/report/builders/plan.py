"""The builder of a plan's sheet, from the content of ``plan.json``."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from math import inf
from operator import itemgetter
from pathlib import Path

from manyhands._compat.earlier_reports import completed_plan
from manyhands.report import numbers
from manyhands.report.builders.sheets import read_checked, sheet
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.figure import BLUE, GREY, RED, Line, Point, lines
from manyhands.report.document import (
    Block,
    Column,
    Command,
    Figure,
    Figures,
    Priority,
    Section,
    Sentence,
    Table,
    each_as,
)
from manyhands.utils.config.json_files import Json
from manyhands.utils.config.units import format_rate

PLAN = "plan.json"
SHOWN = 5
"""plans in the terminal, besides plain DDP"""
CLOSE = 1.1
"""plain DDP is a good choice if it takes at most so many times as long as the best plan"""
FAST = 400e9 / 8
"""bytes/s of a host; the published runs had faster networks than this"""
MARKS = {
    "R": "with recomputation",
    "I": "interleaved pipeline",
    "F": "in float32",
    "T": "in TF32",
    "!": "nearly fills the memory",
}
GREEN = "#2e9e6b"
FEWER = "The same batch on fewer GPUs:"
GLOO = "through Gloo and the host's memory, so the predicted time holds only for frameworks that use NCCL"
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


def _best_exact(content: Json) -> Json:
    """The advised plan, or one on fewer GPUs that is better. Plans of earlier releases have no ``ways``."""
    best: Json
    if ways := content.get("ways"):
        best = ways[ways["best_exact"]]
    else:
        best = min([*content.get("fewer", ()), content["advised"]], key=lambda row: row["seconds"])
    return best if "cluster" in best else content["advised"]


def _local(content: Json) -> Json | None:
    """The best strategy with little communication."""
    local: Json | None = (content.get("ways") or {}).get("local")
    return local


def _recommended(content: Json) -> Json:
    local = _local(content)
    return local if local and content["ways"]["best"] == "local" else _best_exact(content)


def _network(cluster: Json) -> str:
    """The outermost links, as the start of a sentence."""
    if cluster["hosts"] > 1:
        rate = numbers.network(f"{cluster['uplink'] or cluster['network']}B/s", cluster.get("latency", ""))
        return f"At {rate} between {'sites' if cluster['uplink'] else 'hosts'}, "
    return f"With {cluster.get('link') or format_rate(cluster['inside'])} in one host, " if cluster["gpus"] > 1 else ""


def _step(row: Json) -> str:
    return f"{numbers.duration(row['seconds'])} per step ({_range(row)})"


def _described(row: Json) -> str:
    name = f"{row['name']}, interleaved," if row["chunks"] > 1 else row["name"]
    plan = f"{name} with micro-batches of {row['micro_batch']}"
    return f"{plan} and recomputation" if row["recompute"] == "full" else plan


def _sentence(content: Json) -> str:
    best = _recommended(content)
    advice = _exact_advice(content)
    if best is _local(content):
        advice = f"use {_described_strategy(content, best)}: {_step(best)}"
    said = _network(content["cluster"]) + advice
    return f"{said[0].upper()}{said[1:]}."


def _exact_advice(content: Json) -> str:
    best = _best_exact(content)
    return _on_all(content) if best is content["advised"] else _on_fewer(content, best)


def _machine(cluster: Json) -> str:
    """What each of the outermost links connects."""
    if cluster["uplink"]:
        return "site"
    return "host" if cluster["hosts"] > 1 else "GPU"


def _described_strategy(content: Json, local: Json) -> str:
    return f"{local['strategy']} with each {_machine(content['cluster'])} as a worker"


def _learning(content: Json) -> str:
    """What the best strategy with little communication gains over the best exact plan, and on what condition."""
    if not (local := _local(content)):
        return ""
    if local is not _recommended(content):
        step = numbers.duration(local["seconds"])
        return f"{_described_strategy(content, local)} takes {step} per step. That is {local['verdict']}"
    rival = _best_exact(content)
    name = rival["name"]
    if "cluster" in rival and rival["cluster"]["gpus"] > 1:
        name += f" on {rival['cluster']['gpus']:,} GPUs"
    exact = f"The best exact plan, {name}, takes {numbers.duration(rival['seconds'])}"
    return f"{exact}. So {local['strategy'].partition(':')[0]} is {local['verdict']}"


def _on_fewer(content: Json, best: Json) -> str:
    part, whole = best["cluster"], content["cluster"]
    if part["gpus"] == 1 or part["per_host"] < whole["per_host"]:
        key, unit = "gpus", "GPU"
    elif part["hosts"] * whole["sites"] >= whole["hosts"]:
        key, unit = "sites", "site"
    else:
        key, unit = "hosts", "host"
    few, ratio = part[key], content["advised"]["seconds"] / best["seconds"]
    if ratio < 0.99:
        fewer = "one" if few == 1 else f"{few:,}"
        comparison = f"{whole[key]:,} {unit}s are only {_three_digits(1 / ratio)} times as fast as {fewer}"
    else:
        subject = f"one {unit} is" if few == 1 else f"{few:,} {unit}s are"
        factor = f"{_three_digits(ratio)} times" if ratio > 1.01 else "just"
        comparison = f"{subject} {factor} as fast as {whole[key]:,}"
    doubt = ", and that gain is uncertain" if ratio < 0.99 else ""
    where = f" on {part['gpus']:,} GPUs" if part["gpus"] > 1 else ""
    if best.get("gpu"):
        where += f" ({best['gpu']})"
    return f"{comparison}, for a batch of {content['batch']:,}{doubt}. Use {_described(best)}{where}: {_step(best)}"


def _on_all(content: Json) -> str:
    best, ddp = content["advised"], content["ddp"]
    plan, step = _described(best), _step(best)
    if not best["fits"]:
        has = numbers.size(content["cluster"]["memory"])
        return f"{best['name']} does not fit: it needs {numbers.size(best['memory'])} of {has}, and would take {step}"
    said = f"use {plan}: {step}" if len(content["plans"]) > 1 else f"{plan} takes {step}"
    if ddp and ddp["name"] != best["name"]:
        takes = "is simpler, and takes only" if _ddp_will_do(content) else "takes"
        longer = f"{takes} {ddp['seconds'] / best['seconds']:.2f} times as long"
        said += f"; plain DDP {longer if ddp['fits'] else 'does not fit'}"
    return said


def _ddp_will_do(content: Json) -> bool:
    """Whether a search has found something else, which gains too little to be sure of it."""
    best, ddp = content["advised"], content["ddp"]
    if not (len(content["plans"]) > 1 and ddp and ddp["fits"]) or ddp["tight"] or _recommended(content) is not best:
        return False
    return bool(ddp["name"] != best["name"] and ddp["seconds"] <= CLOSE * best["seconds"])


def _warning(content: Json) -> str:
    """If the fastest plan nearly fills the memory."""
    first, other = content["plans"][0], content["with_room"]
    if (best := _recommended(content)) is not content["advised"]:
        first, other = best, None
    if not first["tight"]:
        return ""
    share = numbers.percent(first["memory"] / first.get("cluster", content["cluster"])["memory"], 0)
    risk = f"fills {share} of the memory, so it may run out"
    if not other:
        return f"The plan {risk}. Smaller micro-batches and recomputation do not free enough."
    if other == content["advised"]:
        return f"--layout {first['layout']} takes {numbers.duration(first['seconds'])}, but {risk}."
    needs = f"{numbers.size(other['memory'])} and {numbers.duration(other['seconds'])}"
    return f"The plan {risk}. Safer: --layout {other['layout']}, with {needs}."


def _whole_training(content: Json) -> str:
    best = _recommended(content)
    if not best["days"]:
        return ""
    unit = "tokens" if content["model"]["context"] else "samples"
    time = f"{_three_digits(best['days'])} days" if best["days"] >= 1 else numbers.duration(best["days"] * 86_400)
    cost = (
        "" if best["cost"] is None else f", and cost {_three_digits(best['cost'])} at {content['price']:g} per GPU-hour"
    )
    return f"{content['tokens']:,.0f} {unit} take {time}{cost}."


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


def _commands(content: Json) -> Iterator[tuple[str, str]]:
    """How to run the advised plan: a heading and a command for each way."""
    best, model, local = _recommended(content), content["model"], _local(content)
    if local and local["break_even"] > CLOSE:
        remarks = "; ".join(local["remarks"]["distribute"])
        if command := local.get("unchanged"):
            yield f"For {local['name']}, start your DDP script with this command. Also {remarks}:", command
        else:
            yield f"For {local['name']}, add this line to your loop. Also {remarks}:", local["distribute"]
    if best is local or not best["fits"]:
        return
    rows = sorted([*content["plans"], *content["fewer"]], key=lambda row: row["seconds"])
    possible = [row for row in (best, *rows) if row["fits"] and row["train"]]
    if possible:
        runnable = possible[0]
        data = "" if model["task"] == model["name"] else "your data and "
        heading = "manyhands" if runnable is best else f"manyhands, which can run {_described(runnable)}"
        differences = _differences(runnable, best)
        yield f"{heading}, with {data}--cluster processes under torchrun{differences}:", runnable["train"]
    if best["accelerate"]:
        yield f"Accelerate. In your script, {'; '.join(best['remarks']['accelerate'])}:", best["accelerate"]
    elif best["torchtitan"]:
        differences = "; ".join(best["remarks"]["torchtitan"])
        caveat = f", which can be slower ({differences})" if differences else ""
        yield f"torchtitan 0.2{caveat}:", best["torchtitan"]
    elif other := next((row for row in rows if row["fits"] and row["accelerate"]), None):
        step, remarks = numbers.duration(other["seconds"]), "; ".join(other["remarks"]["accelerate"])
        yield f"Accelerate, which can run {other['name']} ({step}). In your script, {remarks}:", other["accelerate"]


def _differences(row: Json, best: Json) -> str:
    """Where the command of ``manyhands train`` for a plan does not have the figures of the best plan."""
    in_train, text = row["in_train"], ""
    if in_train["memory"] != best["memory"] or in_train["seconds"] not in (None, best["seconds"]):
        text = f". It needs {numbers.size(in_train['memory'])}"
        if in_train["seconds"]:
            text += f" and {numbers.duration(in_train['seconds'])} per step"
        if in_train["tight"]:
            text += ", and may run out of memory"
    return text if in_train["seconds"] else f"{text}. It sends a pipeline's messages {GLOO}"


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
        yield f"manyhands train sends the messages of {numbers.listed(through_gloo)} {GLOO}."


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
    if _ddp_will_do(content):
        yield f"For the commands of DDP, add --layout data={content['cluster']['gpus']}."
    elif simpler := (content.get("ways") or {}).get("simpler"):
        step = numbers.duration(simpler["seconds"])
        yield f"{simpler['name']} is simpler, and takes only {step}. manyhands advise --model prefers it."
    if reasons := dict.fromkeys(row["why_not_train"] for row in (*rows, *fewer) if row["why_not_train"]):
        yield f"* Not with manyhands train: {'; '.join(reasons)}."
    if methods and methods != [_local(content)]:
        yield f"The strategies are {numbers.listed([row['strategy'] for row in methods])}."
    if _recommended(content) is _local(content):
        yield "For the commands of the best exact plan, add --strategy all-reduce."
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
    if content["model"].get("lora") and content["advised"]["tensor"] * content["advised"]["pipeline"] > 1:
        yield "manyhands advise --model compares only layouts that can train adapters."
    if content["cluster"]["slow"]:
        yield "All GPUs get equal shares here. manyhands advise --model balances them with weight=."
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


def _summary(content: Json) -> list[str]:
    """The advice, and what qualifies it."""
    window = f"{content['window_warning']}." if content.get("window_warning") else ""
    said = _sentence(content), _learning(content), _warning(content), _whole_training(content), window
    return list(filter(None, said))


# ---- the sheet


def read_plan(folder: Path) -> Json:
    """Raises UserError if ``plan.json`` is damaged or of a newer format."""
    return read_checked(folder / PLAN, "plan", plan_sheet, command="plan")


def plan_sheet(content: Json, lowest: Priority = Priority.DETAIL, *, trusted: bool = False) -> Section:
    """All plans with their memory by kind, and the best plan by bandwidth. A terminal has only the fastest.

    ``trusted``: whether this program has made the content. Otherwise, its commands are not shown.
    """
    is_brief, plans, best = lowest <= Priority.SCREEN, content["plans"], _recommended(content)
    if is_brief:
        plans = [row for row in plans if row["fits"]][:SHOWN] or plans[:SHOWN]
    rows, methods = _completed(content, plans), _methods(content, in_brief=is_brief)
    blocks: list[Block] = [*each_as("point", _summary(content), Priority.ESSENTIAL)]
    if not is_brief:
        blocks += _about_bandwidth(completed_plan(content))
    same_steps = "All of them take the same steps with the same samples."
    blocks += [
        replace(_of_plans(content, "plans", "Plans", same_steps, rows), caption=_job(content)),
        _of_plans(content, "fewer", "Fewer GPUs", FEWER, content.get("fewer", ())),
        _of_plans(content, "methods", "Other strategies", LEARNING, methods),
        _table(
            "impossible", "Skipped", "", {"mesh": itemgetter("name"), "why": itemgetter("why")}, content["impossible"]
        ),
        Sentence(_memory(content), "point", Priority.SCREEN),
    ]
    if trusted:
        blocks += [Command(line, words, Priority.SCREEN, is_shell=False) for words, line in _commands(content)]
    facts = [("job", _job(content))]
    if best is _local(content):
        facts.append(("use", best.get("unchanged") or best["distribute"]))
    else:
        facts.append(("layout", best["layout"]))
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
    columns = [*(Column(short=name) for name in main), *[Column(priority=Priority.OVERVIEW)] * len(more)]
    table = _table(key, title, words, main | more, rows)
    return replace(table, columns=columns, caption=words, priority=Priority.SCREEN, may_turn=True)


def _about_bandwidth(content: Json) -> list[Block]:
    if not (rates := content["by_bandwidth"]):
        return []
    columns: dict[str, Callable[[Json], str]] = {
        "bandwidth": lambda row: format_rate(row["bits_per_second"] / 8) + (" (yours)" if row["own"] else ""),
        "plan": lambda row: row["use"]["name"],
        "GPUs": lambda row: f"{row['use']['gpus']:,}",
        "step": lambda row: ("≥ " if "recommended" in row["at_least"] else "") + numbers.duration(row["recommended"]),
        "options": lambda row: row["use"]["options"],
    }
    words = (
        "This compares only the plans below. For those without a pipeline, the micro-batches are chosen again for "
        "each bandwidth."
    )
    return [
        Figures([_bandwidth_figure(content)]),
        _table("bandwidth", "The best plan by bandwidth", words, columns, rates),
    ]


def _size_of(kind: str) -> Callable[[Json], str]:
    return lambda row: numbers.size(row["memory_by_kind"][kind])


def _table(key: str, title: str, words: str, columns: dict[str, Callable[[Json], str]], rows: Sequence[Json]) -> Table:
    header = [name[0].upper() + name[1:] for name in columns]
    cells = [[write(row) for write in columns.values()] for row in rows]
    return Table(key=key, title=title, words=words, header=header, rows=cells)


def _bandwidth_figure(content: Json) -> Figure:
    cluster, rows, local = content["cluster"], content["by_bandwidth"], _local(content)
    machine = _machine(cluster)
    series = {"alone": (f"one {machine}", GREY, 0), "best": (f"exact, several {machine}s", BLUE, 0)}
    if local:
        series["local"] = local["strategy"].partition(":")[0], RED, 0
    if content.get("ways"):
        series["recommended"] = "recommended", GREEN, 1  # it lies on another line
    else:
        series["advised"] = content["advised"]["name"], RED, 1
    drawn = [
        Line(name=name, points=[Point(row["bits_per_second"], row[key]) for row in rows], colour=colour, dash=dash)
        for key, (name, colour, dash) in series.items()
        if all(row.get(key) for row in rows)
    ]
    x = Axis(
        title=f"Bandwidth of a {machine}",
        unit="bit/s",
        scale="log",
        write=lambda rate: format_rate((numbers.mean(rate) or 0) / 8),
    )
    y = Axis(title="Time of a step", unit="s", scale="log", write=numbers.duration)
    caption = "Where a line is flat, a faster link gains nothing. The table names the plan to use."
    if local:
        caption += " Fewer exchanges can need more steps, so the lowest line is not always recommended."
    if any(row["at_least"] for row in content["by_bandwidth"]):
        caption += " Except at your bandwidth, long pipelines show a lower bound."
    return Figure(
        key="step_by_bandwidth",
        title="Time of a step",
        caption=caption,
        chart=lines(drawn, x, y, each="Plan"),
        broad=True,
    )
