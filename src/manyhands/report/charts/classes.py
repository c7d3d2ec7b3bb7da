"""Classes: how accurate the models are for each of them, and which they confuse."""

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

from manyhands.report import numbers
from manyhands.report.charts.axes import Axis
from manyhands.report.charts.failures import or_note
from manyhands.report.charts.figure import BarSegment, Line, Point, bars, layer, lines
from manyhands.report.charts.heat_map import HeatMapAxis, heat_map
from manyhands.report.document import Chart, Figure
from manyhands.report.results.class_scores import class_scores
from manyhands.report.results.series import Series, short
from manyhands.runs.reading import RunView
from manyhands.runs.statistics import estimate
from manyhands.utils.config.json_files import Json

MOST_CLASSES = 30  # in one chart; cells of a larger confusion matrix are too small to see
MOST_PAIRS = 8  # of confused classes
TILE = 28  # pixels of an image and the gap around it
ACCURACY = Axis(title="Accuracy", unit="share", write=lambda value: numbers.percent(value, 1))
RECALL = "Share of each class’s test samples that were classified correctly (recall)"


@or_note("Accuracy of each class")
def class_figures(series: Sequence[Series], most_classes: int = MOST_CLASSES) -> list[Figure]:
    """How accurate each series is for each class, as means over the seeds; of many classes, the least accurate."""
    classes, known = _with_same_classes([one for one in series if all(run.evaluation for run in one.runs)])
    if not known:
        return []
    rows = [_accuracies(one) for one in known]
    means = [estimate(column) for column in zip(*rows, strict=True)]
    worst = sorted(range(len(classes)), key=lambda place: mean.mean if (mean := means[place]) else 1.0)
    drawn = sorted(worst[:most_classes])
    errors = [[None if (share := row[place]) is None else 1 - share for place in drawn] for row in rows]
    most = max([error for row in errors for error in row if error is not None], default=0.0) or 1.0
    chart = heat_map(
        [[None if error is None else error / most for error in row] for row in errors],
        [["" if error is None else f"{100 - 100 * error:.0f}" for error in row] for row in errors],
        HeatMapAxis("", [one.label for one in known]),
        HeatMapAxis("class", [classes[place] for place in drawn]),
        wide=True,
        scale={numbers.percent(1 - heat * most, 1): heat for heat in (0.0, 0.5, 1.0)},
    )
    values = [
        (value, classes[place], one.label)
        for one, row in zip(known, rows, strict=True)
        for place, value in enumerate(row)
        if value is not None
    ]
    least, name, label = min(values, default=(None, "", ""))
    seeds = ", as a mean over the seeds" if any(one.has_several_seeds for one in known) else ""
    caption = f"{RECALL}{seeds}, in percent. A stronger shade is less accurate."
    if len(drawn) < len(classes):
        caption += f" The chart shows the {len(drawn)} least accurate of {len(classes)} classes."
    return [
        Figure(
            key="per_class_accuracy",
            title="Accuracy of each class",
            caption=caption,
            chart=replace(
                chart,
                alt=f"Accuracy of {len(known)} series for {len(classes)} classes; lowest for {name} with {label}: "
                f"{numbers.percent(least, 1)}.",
                header=("Series", *classes),
                rows=[
                    [one.label, *(numbers.percent(value, 1) for value in row)]
                    for one, row in zip(known, rows, strict=True)
                ],
            ),
            broad=True,
        )
    ]


@or_note("Accuracy of all classes")
def ranked_class_figures(series: Sequence[Series]) -> list[Figure]:
    """The accuracy of all classes, where they are too many to name: a line for each series, from its best class on."""
    drawn = []
    for one in series:
        known = sorted((value for value in _accuracies(one) if value is not None), reverse=True)
        points = [Point(place, value) for place, value in enumerate(known, start=1)]
        drawn += [Line(name=one.label, points=points, colour=one.colour, dash=one.dash)] if points else []
    if not drawn:
        return []
    chart = lines(drawn, Axis(title="classes, the most accurate first", whole=True), ACCURACY)
    caption = f"{RECALL}. Each line sorts the classes in its own order."
    return [Figure(key="ranked_class_accuracy", title="Accuracy of all classes", caption=caption, chart=chart)]


@or_note("Most confused classes")
def confused_figures(series: Sequence[Series]) -> list[Figure]:
    """The pairs of classes that are confused most, in all series together, with test images where runs kept some."""
    known = [one for one in series if one.has_results and (one.runs[0].evaluation or {}).get("confused")]
    classes, known = _with_same_classes(known)
    if not known:
        return []
    images: dict[tuple[int, int], list[str]] = {}
    for evaluation in filter(None, (one.runs[0].evaluation for one in known)):
        for pair in evaluation["confused"]:
            kind = pair["true"], pair["predicted"]
            images[kind] = max(images.get(kind, []), pair["images"], key=len)
    counts = {one: {pair: _count(one, *pair) for pair in images} for one in known}
    pairs = sorted(images, key=lambda pair: -sum(own[pair] for own in counts.values()))[:MOST_PAIRS]
    names = [f"{classes[true]} → {classes[guess]}" for true, guess in pairs]
    most = max(counts[one][pair] for one in known for pair in pairs)
    heat = [[counts[one][pair] / most for pair in pairs] for one in known]
    texts = [[numbers.general(round(counts[one][pair])) for pair in pairs] for one in known]
    labels = [one.label for one in known]
    chart = heat_map(
        heat, texts, HeatMapAxis("", labels), HeatMapAxis("true class → predicted class", names), wide=True
    )
    tiles = [
        {"across": name, "y": TILE * (place + 0.5 - len(images[pair])) - 6, "url": f"data:image/png;base64,{image}"}
        for name, pair in zip(names, pairs, strict=True)
        for place, image in enumerate(images[pair])
    ]
    if tiles:  # above the columns
        column: Json = {"field": "across", "type": "nominal"}
        height: Json = {"field": "y", "type": "quantitative", "scale": None, "axis": None}
        at = {"x": column, "y": height, "url": {"field": "url"}}
        pictures = layer("image", at, data="tiles", width=TILE - 2, height=TILE - 2)
        chart = chart.with_layers([pictures], {"tiles": tiles})
    often, who, what = max(
        (counts[one][pair], one.label, name) for one in known for pair, name in zip(pairs, names, strict=True)
    )
    alt = f"How often classes were confused. Most often: {what} by {who}, {numbers.general(round(often))} times."
    caption = "How many test samples of one class were taken for another"
    caption += ", as a rounded mean over the seeds" if any(one.has_several_seeds for one in known) else ""
    return [
        Figure(
            key="confused_classes",
            title="Most confused classes",
            caption=f"{caption}{', and some of these samples' if tiles else ''}.",
            chart=replace(chart, alt=alt, header=("Series", *names)),
            broad=True,
        )
    ]


def _count(series: Series, true: int, predicted: int) -> float:
    """How often one class was taken for another, as a mean over the seeds."""
    return fmean(run.evaluation["confusion"][true][predicted] for run in series.runs if run.evaluation)


@or_note("Confusion matrix")
def confusion_figures(run: RunView, key: str) -> list[Figure]:
    """The confusion matrix of one run; nothing for more than `MOST_CLASSES`."""
    if run.evaluation is None or len(run.evaluation["classes"]) > MOST_CLASSES:
        return []
    chart = confusion_matrix(_classes(run), run.evaluation["confusion"])
    caption = "Rows are the true classes, columns the predicted ones. The colour is the share of the true class."
    return [Figure(key=f"{key}_confusion_matrix", title="Confusion matrix", caption=caption, chart=chart)]


def confusion_matrix(classes: Sequence[str], counts: Sequence[Sequence[int]]) -> Chart:
    """Counts of test samples, by true class (down) and predicted class (across)."""
    wrong = [
        (count, classes[true], classes[guess])
        for true, row in enumerate(counts)
        for guess, count in enumerate(row)
        if true != guess
    ]
    most, true, guess = max(wrong, default=(0, "", ""))
    said = f"most frequent mistake: {true} predicted as {guess}, {most:,} times" if most else "no mistakes"
    power = 0.5 if len(classes) > MOST_CLASSES else 1  # small cells need stronger colours
    heat = [[(count / sum(row)) ** power if count else None for count in row] for row in counts]
    texts = [[f"{count:,}" for count in row] for row in counts]
    chart = heat_map(heat, texts, HeatMapAxis("true", classes), HeatMapAxis("predicted", classes))
    if len(classes) > MOST_CLASSES:  # their names have no room
        chart.spec["height"] = chart.spec["width"]
        for side in chart.spec["encoding"].values():
            side["axis"]["labels"] = False
            side["title"] += f" class, 0 to {len(classes) - 1}"
    return replace(chart, alt=f"Confusion matrix of {len(classes)} classes; {said}.")


@or_note("Accuracy of each class")
def accuracy_figures(run: RunView, key: str) -> list[Figure]:
    """The accuracy of one run for each class; of many classes, the `MOST_CLASSES` least accurate."""
    if run.evaluation is None:
        return []
    classes, accuracies = _classes(run), run.evaluation["per_class_accuracy"]
    known = [(name, value) for name, value in zip(classes, accuracies, strict=True) if value is not None]
    drawn, caption = known, f"{RECALL}."
    if len(known) > MOST_CLASSES:
        drawn = sorted(known, key=lambda pair: pair[1])[:MOST_CLASSES]
        caption += f" The chart shows the {MOST_CLASSES} least accurate of {len(known)} classes."
    if not drawn:
        return []
    confusion = run.evaluation["confusion"]
    chart = replace(
        bars([BarSegment(name=name, value=value) for name, value in drawn], ACCURACY, each="Class"),
        header=("Class", "Accuracy", "Precision", "Recall", "F1", "Samples"),
        rows=[
            [name, ACCURACY.write(value), *map(ACCURACY.write, scores), f"{sum(counts):,}"]
            for name, value, scores, counts in zip(classes, accuracies, class_scores(confusion), confusion, strict=True)
        ],
    )
    return [Figure(key=f"{key}_per_class_accuracy", title="Accuracy of each class", caption=caption, chart=chart)]


def _classes(run: RunView) -> list[str]:
    return [short(str(name)) for name in run.evaluation["classes"]] if run.evaluation else []


def _with_same_classes(series: Sequence[Series]) -> tuple[list[str], list[Series]]:
    """The classes of the first series, and all series that have these."""
    classes = _classes(series[0].runs[0]) if series else []
    return classes, [one for one in series if _classes(one.runs[0]) == classes]


def _accuracies(series: Series) -> list[float | None]:
    """For each class the mean over the seeds."""
    columns = zip(*(run.evaluation["per_class_accuracy"] for run in series.runs if run.evaluation), strict=True)
    return [numbers.mean(estimate(column)) for column in columns]
