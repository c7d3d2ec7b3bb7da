"""The document of a comparison of runs, with any benchmarks and predictions beside them.

To add a section, write a method of `_ComparisonBuilder` that yields its blocks, and list it in its `parts`. A
terminal shows only the blocks that have the priority ``SCREEN`` themselves.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from manyhands.report.charts import failures
from manyhands.report.charts.memory import memory_figures, step_figures
from manyhands.report.colours import INK
from manyhands.report.contents import Contents, first_by_time, first_curves
from manyhands.report.document import (
    Block,
    Command,
    Document,
    Facts,
    Figure,
    Figures,
    Films,
    Formulas,
    Priority,
    Section,
    Sentence,
    Table,
    each_as,
)
from manyhands.report.findings.answers import Answers
from manyhands.report.findings.crashes import crashes_of
from manyhands.report.findings.doubts import doubts_about
from manyhands.report.findings.exercises import answer_section, checks_and_code
from manyhands.report.findings.films import films
from manyhands.report.findings.first_table import first_table
from manyhands.report.findings.play import playable
from manyhands.report.findings.run_section import common, methods, provenance, run_section, stored_commands, unfinished
from manyhands.report.findings.sharding import SYMBOLS, about_sharding, sharding_table
from manyhands.report.findings.speed import speed_table
from manyhands.report.findings.summary import about_conditions, sentences
from manyhands.report.findings.uncompared import about_skipped, about_unranked
from manyhands.report.findings.wording import claim
from manyhands.report.results.clients import training_set_table
from manyhands.report.results.columns import first_columns
from manyhands.report.results.rows import labels_of
from manyhands.report.results.status import naming_absent
from manyhands.utils.processes import shell

ESSENTIAL, SCREEN, OVERVIEW, PAPER, DETAIL = Priority
MOST_FILMS = 8  # side by side
Part = tuple[Priority, Callable[[], Iterator[Block]]]


def comparison(
    contents: Contents, lowest: Priority = DETAIL, figures: Sequence[Figure] = (), command: Sequence[str] = ()
) -> Document:
    """The document for a view that shows everything down to the ``lowest`` priority.

    The page has all figures, and a smaller view has these ``figures``. ``command`` has the words with which the user
    has just made the runs or the benchmark. It replaces the stored one, which is not shown if it runs someone's code.
    """
    builder = _ComparisonBuilder(contents, lowest, figures, shell.join(command))
    has_several_parts = len(contents.answers) + len(contents.sheets) > 1
    document = Document(
        title=contents.title,
        author=contents.author,
        shows_title=bool(contents.own_title or contents.author or contents.text or has_several_parts),
        blocks=builder.build(builder.parts()),
    )
    return _with_unique_keys(document).down_to(lowest)


def _with_unique_keys(document: Document) -> Document:
    """Number the tables that have the key of an earlier one, such as the rankings of several tasks."""
    seen = Counter[str]()

    def numbered(block: Block) -> Block:
        if not isinstance(block, Table):
            return block
        seen[block.key] += 1
        return replace(block, key=f"{block.key}_{seen[block.key]}") if seen[block.key] > 1 else block

    return document.changed(numbered)


@dataclass
class _ComparisonBuilder:
    contents: Contents
    lowest: Priority
    figures: Sequence[Figure]
    command: str
    _curves: set[object] = field(default_factory=set)
    """the numbers of the first curves"""
    _drawn: list[Figure] = field(default_factory=list)
    """the figures that the page has before its details"""

    def parts(self) -> list[Part]:
        """In their order, each with the smallest view that needs some of it."""
        if not self.contents.runs:
            return [(OVERVIEW, self._problems), (SCREEN, self._sheets)]
        return [
            (OVERVIEW, self._uncompared),
            (ESSENTIAL, self._networks),
            (ESSENTIAL, self._sharding),
            (ESSENTIAL, self._answers),
            (OVERVIEW, self._problems),
            (OVERVIEW, self._summary),
            (SCREEN, self._exercise),
            (PAPER, self._roles),
            (SCREEN, self._crashes),
            (OVERVIEW, self._scripts),
            (PAPER, self._formulas),
            (PAPER, self._sweeps),
            (OVERVIEW, self._chosen_figures),
            (PAPER, self._class_scores),
            (PAPER, self._clients),
            (OVERVIEW, self._sheets),
            (DETAIL, self._play),
            (PAPER, self._details),
        ]

    def _details(self) -> Iterator[Block]:
        parts: list[Part] = [
            (DETAIL, self._common),
            (PAPER, self._solutions),
            (DETAIL, self._times),
            (DETAIL, self._all_figures),
            (DETAIL, self._folded_class_scores),
            (PAPER, self._settings),
            (DETAIL, self._strategies),
            (DETAIL, self._runs),
            (PAPER, self._method),
        ]
        yield Section(title="Details", key="details", style="details", is_appendix=True, blocks=self.build(parts))

    def build(self, parts: Sequence[Part]) -> list[Block]:
        return [block for priority, part in parts if priority <= self.lowest for block in part()]

    # ---- the first screen

    @property
    def _leading_table(self) -> str:
        """A terminal has room for one table: the one that answers the user's question."""
        if self.contents.leading_networks:
            return "networks"
        if self.contents.sharding and not self.contents.answers[0].target_leads:
            return "sharding"
        methods = [row for row in self.contents.rows if not row.series.is_baseline]
        if self.contents.joinings and len(methods) == 2:  # one method and alone: there is nothing to rank
            return "joining"
        return "crashes" if len(self.contents.crashes) == len(self.contents.answers) == 1 else "ranking"

    def _placed(self, table: Table, kind: str) -> Table:
        return replace(table, priority=SCREEN if kind == self._leading_table else OVERVIEW)

    def _headline(self, sentence: Sentence, answers: Answers, *, is_first: bool = True) -> Sentence:
        """The first sentence, after what it is about. The first one of a task also says what has not finished."""
        text = sentence.text
        crashes = [crashes_of(row.series.runs[0]) for row in answers.shown]
        if answers.rows and any(crashes):
            text = f"{'With' if any(crashes[: len(answers.rows)]) else 'Without'} crashes: {text}"
        if is_first and answers.unfinished:
            text = f"{answers.unfinished} {text}"
        if len(self.contents.answers) > 1:
            text = f"{answers.task}: {text}"
        return replace(sentence, text=text, role="headline")

    def _uncompared(self) -> Iterator[Block]:
        yield from each_as("problem", self.contents.uncompared)

    def _networks(self) -> Iterator[Block]:
        networks, table = self.contents.leading_networks, self.contents.networks_table
        if not (networks and table):
            return
        table = self._placed(table, "networks")
        blocks: list[Block] = [self._headline(claim(networks.sentence), self.contents.answers[0])]
        if (
            networks.target is not None and self.lowest < OVERVIEW
        ):  # small views then omit the answers, which have these doubts
            blocks += map(claim, doubts_about(self.contents.runs))
        blocks.append(table)
        if self.lowest is DETAIL:
            blocks.append(self._draw(naming_absent(networks.figures, labels_of(self.contents.rows))))
        yield Section(key="networks", style="answer", about=f"{table.title}, simulated time", blocks=blocks)

    def _sharding(self) -> Iterator[Block]:
        if not (results := self.contents.sharding):
            return
        leads = self._leading_table == "sharding"
        first, *others = about_sharding(results)
        blocks: list[Block] = [self._headline(first, self.contents.answers[0], is_first=leads), *others]
        if leads and self.lowest < OVERVIEW:  # small views omit the answers, which have these doubts
            blocks += map(claim, doubts_about(self.contents.runs))
        blocks.append(self._placed(sharding_table(results, is_narrow=self.lowest <= SCREEN), "sharding"))
        if self.lowest <= SCREEN:
            blocks.append(Sentence(SYMBOLS, "note", SCREEN))
        if self.lowest is DETAIL:
            series = [row.series for row in self.contents.rows]
            blocks.append(self._draw([*memory_figures(series), *step_figures(series)]))
        yield Section(key="sharding", style="answer", priority=ESSENTIAL if leads else OVERVIEW, blocks=blocks)

    def _answers(self) -> Iterator[Block]:
        networks = self.contents.leading_networks
        is_answered = (networks and networks.target is not None) or self._leading_table == "sharding"
        for answers, key in zip(self.contents.answers, self.contents.first_keys, strict=True):
            blocks = list(self._answer(answers))
            if self.lowest is DETAIL:
                blocks.append(self._first_curves(answers, key))
            blocks += self._gains(answers)
            if self.lowest >= PAPER:
                blocks += self._below_answer(answers, key)
            priority = OVERVIEW if is_answered else ESSENTIAL
            yield Section(style="answer", about=answers.circumstances, priority=priority, blocks=blocks)

    def _answer(self, answers: Answers) -> Iterator[Block]:
        first, *others = answers.sentences
        yield self._headline(first, answers, is_first=self._leading_table not in ("networks", "sharding"))
        yield from others
        yield from each_as("finding", about_conditions(answers.shown), SCREEN)
        yield from each_as("finding", about_unranked(answers))
        table = first_table(answers, with_workers=any(one.varies_workers for one in self.contents.answers))
        yield self._placed(table, "ranking")
        yield Facts(list(answers.explanations.items()), "explained")
        yield from each_as(
            "note", [*answers.about_spread, *(one for one in answers.notes if one not in table.footnotes)]
        )
        yield from answers.missing_baselines

    def _first_curves(self, answers: Answers, key: str) -> Figures:
        curves = first_curves(answers, key)
        self._curves.update(figure.chart.numbers for figure in curves)
        return self._draw(curves)

    def _gains(self, answers: Answers) -> Iterator[Block]:
        for part in self.contents.joinings:
            if part.task == answers.task:
                yield self._placed(part.table, "joining")
                yield self._draw(part.figures)

    def _below_answer(self, answers: Answers, key: str) -> Iterator[Block]:
        if self.lowest is DETAIL:
            yield self._draw(first_by_time(answers, key), self._timelines(answers))
        if table := answers.second_view:
            yield Section(
                is_appendix=not answers.target_leads, blocks=[replace(table, title=self._of_task(table.title, answers))]
            )
        yield Command(self.contents.next_command, "Next, see what wins on other networks:", DETAIL)
        repeating = answers.repeating
        if lines := [Command(line, name) for name, _, line in repeating.rows if line]:
            blocks: list[Block] = [*lines, Sentence(repeating.words, "note")]
            yield Section(title=repeating.title, style="commands", fold="closed", is_appendix=True, blocks=blocks)
        yield Films(films([(row.series.runs[0], row.series) for row in answers.shown[:MOST_FILMS]]))

    def _of_task(self, title: str, answers: Answers) -> str:
        return f"{title}: {answers.task}" if len(self.contents.answers) > 1 else title

    def _timelines(self, answers: Answers) -> list[tuple[str, Figure]]:
        """What the nodes did in the first run of each series, by its label."""
        drawn = {run.folder: figures for run, figures in zip(self.contents.runs, self.contents.of_runs, strict=True)}
        return [
            (row.series.label, figure)
            for row in answers.shown
            for figure in drawn.get(row.series.runs[0].folder, ())
            if figure.key.endswith("timeline")
        ]

    # ---- figures

    def _draw(self, figures: Sequence[Figure], choices: Sequence[tuple[str, Figure]] = ()) -> Figures:
        self._drawn += [*figures, *(figure for _, figure in choices)]
        return Figures(figures, choices, DETAIL)

    def _not_drawn(self, figures: Sequence[Figure]) -> list[Figure]:
        """The details repeat neither a figure from above, nor the numbers of the first curves."""
        keys, specs = {figure.key for figure in self._drawn}, [figure.chart.spec for figure in self._drawn]
        others = [figure for figure in figures if figure.key not in keys and figure.chart.spec not in specs]
        return [figure for figure in others if figure.chart.numbers not in self._curves]

    def _chosen_figures(self) -> Iterator[Block]:
        of_sheets = {figure.key for sheet in self.contents.sheets for figure in sheet.figures}
        yield Figures([_standing_alone(figure) for figure in self.figures if figure.key not in of_sheets])

    def _all_figures(self) -> Iterator[Block]:
        for number, (title, figures) in enumerate(self.contents.sections.items(), 1):
            shown = self._not_drawn(figures)
            about = " · ".join(dict.fromkeys(figure.title for figure in shown))
            yield _folded(f"section-{number}", title, [Figures(shown)], about)

    # ---- further results

    def _problems(self) -> Iterator[Block]:
        runs = self.contents.runs
        errors = {run.strategy: run.record.get("error") for run in reversed(runs) if run.status == "failed"}
        failures = [f"{strategy} has failed: {error}" for strategy, error in errors.items()]
        yield from each_as("problem", [*self.contents.problems, *unfinished(runs), *failures])
        yield Sentence(about_skipped(self.contents.skipped), "note", DETAIL)

    def _summary(self) -> Iterator[Block]:
        yield from each_as("point", sentences(self.contents.rows))

    def _exercise(self) -> Iterator[Block]:
        for solution in self.contents.solutions:
            yield answer_section(solution, self.contents.rows)

    def _roles(self) -> Iterator[Block]:
        yield Section(key="roles", blocks=self.contents.roles)

    def _crashes(self) -> Iterator[Block]:
        yield Section(key="crashes", blocks=[self._placed(table, "crashes") for table in self.contents.crashes])

    def _scripts(self) -> Iterator[Block]:
        yield Section(blocks=self.contents.scripts)

    def _formulas(self) -> Iterator[Block]:
        of_sheets = [formulas for sheet in self.contents.sheets for formulas in sheet.find(Formulas)]
        if any(row.series.workers > 1 and not row.is_federated for row in self.contents.rows) and not of_sheets:
            yield Formulas(has_target=any(one.target_leads for one in self.contents.answers), has_weak_scaling=False)

    def _sweeps(self) -> Iterator[Block]:
        for sweep in self.contents.sweeps:
            yield Section(blocks=[sweep.table, self._draw(self._not_drawn(sweep.figures))])

    def _class_scores(self) -> Iterator[Block]:
        if self.lowest is PAPER:
            yield Section(blocks=self.contents.class_scores)

    def _folded_class_scores(self) -> Iterator[Block]:
        yield _folded("classes", "Scores of each class", self.contents.class_scores, "precision, recall and F1")

    def _clients(self) -> Iterator[Block]:
        yield Section(key="sites", blocks=self.contents.sites)
        if table := training_set_table([row.series for row in self.contents.rows]):
            yield Section(blocks=[table])

    def _sheets(self) -> Iterator[Block]:
        keys = {figure.key for figure in self.figures}

        def as_asked(block: Block) -> Block:
            if isinstance(block, Figures) and self.lowest < DETAIL:
                return Figures([figure for figure in block.figures if figure.key in keys])
            if isinstance(block, Command) and block.repeats and self.command and not self.contents.runs:
                return replace(block, text=self.command)
            return block

        for sheet in self.contents.sheets:
            yield sheet.changed(as_asked)

    def _play(self) -> Iterator[Block]:
        try:
            play = playable(self.contents.rows)
            json.dumps(play.content, allow_nan=False)
        except failures.FAULTS as error:
            yield Sentence(f"The page has no sliders. {failures.why_not_drawn(error)}", "note", DETAIL)
        else:
            yield play

    # ---- the details

    def _common(self) -> Iterator[Block]:
        yield Facts(common(self.contents.runs), "common")

    def _solutions(self) -> Iterator[Block]:
        for number, solution in enumerate(self.contents.solutions, 1):
            title = f"Checks and code of {solution['strategy']}"
            yield _folded(f"solution-{number}", title, list(checks_and_code(solution)))

    def _times(self) -> Iterator[Block]:
        times = [table.as_table("time_to_accuracy") for table in self.contents.times if table.crossed]
        yield _folded("times", "Time to accuracy under each condition", [*times, Figures(self.contents.times_figures)])
        rounds = [table.as_table("rounds_to_accuracy") for table in self.contents.rounds]
        yield _folded("rounds", "Rounds to accuracy", rounds)

    def _settings(self) -> Iterator[Block]:
        tables = [
            replace(speed_table([row.series for row in answers.shown]), title=self._of_task("Settings", answers))
            for answers in self.contents.answers
        ]
        yield _folded("settings", "Settings", tables, "the batch size, optimizer and learning rate of each row")
        if tuning := self.contents.tuning:
            yield _folded("tuning", tuning.title, [tuning], "the settings that each method has tried")

    def _strategies(self) -> Iterator[Block]:
        colours = {row.series.strategy: row.series.colour for row in reversed(self.contents.rows)}
        sections = [replace(method.section(), colour=colours[method.name]) for method in methods(self.contents.runs)]
        about = " · ".join(section.title for section in sections)
        yield _folded("strategies", "Strategies", [Section(style="columns", blocks=sections)], about)

    def _runs(self) -> Iterator[Block]:
        contents = self.contents
        series_of = {run.folder: row.series for row in contents.rows for run in row.series.planned}
        filmed = {row.series.runs[0].folder for answers in contents.answers for row in answers.shown[:MOST_FILMS]}
        sections = []
        for run, figures, ledger in zip(contents.runs, contents.of_runs, contents.ledgers, strict=True):
            series = series_of.get(run.folder)
            episodes = films([(run, series)]) if series and run.folder not in filmed else []
            section = run_section(run, series.colour if series else INK, self._not_drawn(figures), ledger, episodes)
            sections.append(replace(section, fold="open") if len(contents.runs) == 1 else section)
        about = "the command that repeats each run, its options, and the time and bytes of each node"
        yield _folded("runs", "Runs", sections, about)

    def _method(self) -> Iterator[Block]:
        columns = [column for answers in self.contents.answers for column in first_columns(answers.shown)]
        meanings = {column.heading: column.column.meaning for column in columns if column.column.meaning}
        blocks: list[Block] = [Facts(list(meanings.items()), "meanings", DETAIL), *self.contents.comparisons]
        yield _folded("measured", "How the numbers are measured", blocks, " · ".join(meanings))
        lines = [self.command] if self.command else stored_commands(self.contents.runs, self.contents.study)
        yield _folded("how", "How it was run", [*map(Command, lines), Facts(provenance(self.contents.runs))])


def _folded(key: str, title: str, blocks: Sequence[Block], about: str = "") -> Section:
    return Section(key=key, title=title, about=about, fold="closed", blocks=blocks)


def _standing_alone(figure: Figure) -> Figure:
    return replace(figure, title=f"{figure.title}: {figure.where}") if figure.where else figure
