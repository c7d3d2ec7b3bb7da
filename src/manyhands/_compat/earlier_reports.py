"""Recovers the values that reports need from files of earlier releases, which have them only in words or not at all.

No function changes its argument, or a value that the file has.
"""

import re

from manyhands.utils.config.json_files import Json


def completed_advice(content: Json) -> Json:
    """An ``advice.json`` with ``ends_at_target``, and with a ``legend`` for each line of its chart."""
    content = {"ends_at_target": str(content.get("work")).startswith("to "), **content}
    if chart := content.get("by_bandwidth"):
        content["by_bandwidth"] = chart | {"settings": list(map(_with_legend, chart["settings"]))}
    return content


def _with_legend(line: Json) -> Json:
    if "legend" in line:
        return line
    legend = str(line["label"])
    if line["workers"] > 1 and "×" not in legend and not legend.startswith(("one ", "best ")):
        legend += f" ×{line['workers']}"
    return line | {"legend": legend}


def completed_benchmark(record: Json) -> Json:
    """A ``result.json`` with its ``clock``, and the name of its ``profile``."""
    conditions = record["conditions"]
    clock = "simulated" if conditions.get("cluster", "").startswith("simulated") else "real"
    return {"clock": clock, "profile": conditions.get("profile", "").partition(" (")[0]} | record


def accelerators_of_script(record: Json) -> list[str]:
    """The kinds of accelerators in the ``run.json`` of a script: ``["A100"]`` for "2 × A100"."""
    if "accelerators" in record["script"]:
        return list(record["script"]["accelerators"])
    words = str(record.get("hardware", {}).get("accelerator") or "")
    return [re.sub(r"\d+ × ", "", name) for name in words.split(", ") if name]
