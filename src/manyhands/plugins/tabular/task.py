"""Tables as tasks: ``patients.csv/mlp:targets=diagnosis``, or a folder with one table for each site."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.plugins.tabular.encoding import aligned, inputs_of, targets_of
from manyhands.plugins.tabular.inference import Roles, kinds_of, summed_up
from manyhands.plugins.tabular.leakage import leakage_warnings
from manyhands.plugins.tabular.model import TableModel
from manyhands.plugins.tabular.parts import TARGETS, check_options, one_in_ten
from manyhands.plugins.tabular.people import People, are_few, find_people, is_measured, personal_columns
from manyhands.plugins.tabular.rare_classes import CLASS_OPTIONS
from manyhands.plugins.tabular.reading.cells import Places
from manyhands.plugins.tabular.reading.client_files import files_of_clients
from manyhands.plugins.tabular.reading.files import files_of
from manyhands.plugins.tabular.reading.json_documents import TARGET, USER
from manyhands.plugins.tabular.reading.layout import UNNAMED
from manyhands.plugins.tabular.reading.rows import Rows, names_in, where
from manyhands.plugins.tabular.reading.totals import without_totals
from manyhands.plugins.tabular.reading.words import as_option, is_number, is_word, loose, places_among
from manyhands.plugins.tabular.summary import LEAST, ColumnSummary, Kind, TableSummary, fewest_rows, merge
from manyhands.plugins.tabular.table import SPELLING, DataTable, column_and_cell, read_as, several
from manyhands.tasks.names import HUB, NO_TABLE, parse_name, whole_option
from manyhands.tasks.plugins import zoo
from manyhands.tasks.samples.schema import BY_PEOPLE, FORMAT, Column, Encoding, Schema
from manyhands.tasks.samples.spelling import listed
from manyhands.tasks.samples.suffixes import SUFFIXES
from manyhands.tasks.task import Samples, Task
from manyhands.utils.errors import UserError
from manyhands.utils.terminal.terminal import tell, warn

_MEANING = {
    **dict.fromkeys(("targets", "inputs", "skip", "categories", "numbers", "classes"), ()),
    **dict.fromkeys(("regression", "normalise"), ("true", "false")),
    **CLASS_OPTIONS,
}
"""the options that shape a schema, the loss and the metrics"""
OPTIONS = {
    **_MEANING,
    **dict.fromkeys(("schema", "groups", "person", "test", "least"), ()),
    **SPELLING,
    "missing": ("mean",),
}
"""with their values; empty if any text is allowed"""
_ADVICE = "Correct such cells, name those that mean missing with na=WORD+WORD, or add categories={0} or skip={0}"


@dataclass(frozen=True)
class TaskName:
    """The parts of a name such as ``patients.csv/mlp:targets=diagnosis``."""

    whole: str
    path: Path
    model: str
    options: Mapping[str, str]
    missing: Sequence[str]
    """the cells that are missing in every table. What a site adds with its own ``na`` holds only for its files"""

    @classmethod
    def parse(cls, name: str, defaults: Mapping[str, str] | None = None) -> "TaskName":
        """A site has the ``defaults`` of its server. Raises UserError if the model or an option is wrong."""
        dataset, model, options = parse_name(name)
        path = Path(dataset.removeprefix(HUB)).expanduser()
        if model not in (models := zoo().table_models):
            raise UserError(f"{model} cannot read {path}: use {' or '.join(models)}, or hf:MODEL for texts")
        missing = sorted(set(several(options if defaults is None else defaults, "na")))
        shared = {key: value for key, value in (defaults or {}).items() if key in _MEANING}
        for option in {"categories", "skip"} & shared.keys() & options.keys():  # a site can name more columns
            options[option] = f"{shared[option]}+{options[option]}"
        for option in CLASS_OPTIONS:
            if defaults and option in options and options[option] != shared.get(option):
                raise UserError(f"only the server can choose {option}=: move that option to its --task")
        options = shared | options
        check_options(name, options, OPTIONS)
        return cls(name, path, model, options, missing)

    @property
    def files(self) -> list[Path]:
        """The file for training and any for the test; empty for a folder of sites."""
        test = self.options.get("test")
        if self.path.is_dir():
            return files_of(str(self.path), test, SUFFIXES)
        return [self.path, *([Path(test).expanduser()] if test else [])]


def load_table_task(name: str, data_dir: Path | None) -> Task:
    """The task ``FILE.csv/MODEL``, as the registry of tasks asks for it. Tables are never downloaded."""
    return table_task(name)


def table_task(name: str, schema: Schema | None = None) -> Task:
    """The task with this name; ``schema`` replaces its own. Raises UserError if an option or a cell is wrong."""
    named, schema = TaskName.parse(name), schema or given_schema(name)
    if named.path == Path(NO_TABLE) and not named.path.exists():
        if not schema:
            raise UserError(
                f"{name} has no data, which only --cluster sites can do without: name a file for '{NO_TABLE}'"
            )
        return task_without_data(name, schema)
    if not named.files:
        return _of_sites(named, schema)
    own = TableFiles(named, named.files, schema, schema.format if schema else FORMAT)
    return own.with_clients(own.task(schema or own.schema_alone()))


def open_table(name: str, defaults: Mapping[str, str] | None = None, rules: int = FORMAT) -> "TableFiles":
    """The table of one site. ``defaults`` are the server's `shared_options`; for the rest, see `TableFiles`."""
    named = TaskName.parse(name, defaults)
    if not named.files:
        raise UserError(f"{named.path} has the tables of several sites: name the file of this one, and any test=FILE")
    return TableFiles(named, named.files, given_schema(name), rules)


def shared_options(name: str) -> dict[str, str]:
    """The options of a task that must be the same at all sites."""
    return {key: value for key, value in TaskName.parse(name).options.items() if key in (*_MEANING, "na")}


def options_of_files(name: str) -> list[str]:
    """The options of a task that each site must state for itself."""
    return [key for key in TaskName.parse(name).options if key not in (*_MEANING, "na", "schema", "missing")]


def given_schema(name: str) -> Schema | None:
    """The schema that the option ``schema`` names. Raises UserError if another option says something else."""
    options = TaskName.parse(name).options
    if "schema" not in options:
        return None
    schema = Schema.read(options["schema"])
    check_schema(name, schema, options["schema"])
    return schema


def check_schema(name: str, schema: Schema, origin: str) -> None:
    """Raise UserError if a schema, which comes from ``origin``, contradicts an option of a task."""
    options, columns = TaskName.parse(name).options, (*schema.inputs, schema.target)

    def named(option: str, among: Sequence[Column]) -> list[Column]:
        names = set(map(loose, [options.get(option, ""), *several(options, option)]))
        return [
            column
            for column in among
            if names & {loose(column.name), loose(as_option(column.name)), column.name.removeprefix(UNNAMED)} - {""}
        ]

    agrees = {
        "targets": bool(named("targets", [schema.target])),
        "inputs": len(named("inputs", schema.inputs)) == len(schema.inputs),
        "skip": not named("skip", schema.inputs) and ("targets" in options or not named("skip", columns)),
        "categories": all(column.categories for column in named("categories", columns)),
        "numbers": not any(column.categories for column in named("numbers", columns)),
        "classes": -1 not in places_among(schema.classes, several(options, "classes")),
        "regression": (options.get("regression") == "true") != bool(schema.classes),
        "normalise": (options.get("normalise") == "true") == schema.normalise,
    }
    if wrong := [f"{option}={value}" for option, value in options.items() if not agrees.get(option, True)]:
        raise UserError(f"{origin} contradicts {' and '.join(wrong)}: change the schema or the option")


def task_without_data(name: str, schema: Schema) -> Task:
    """The task as a server of sites needs it."""
    named = TaskName.parse(name)
    return TableModel(named.model, schema).task(name, named.options)


class TableFiles:
    """The table of one site, and any second one for its test.

    ``given`` is a schema that the user has chosen. ``rules`` is the format of the run's schema.
    """

    def __init__(self, named: TaskName, files: Sequence[Path], given: Schema | None, rules: int) -> None:
        self.holds_out = True
        """false if nobody tests, so that all rows train. Without a file for the test, they stand for its samples too"""
        self._named, self._options, self.given = named, named.options, given
        self._rules, self._is_earlier = rules, rules < BY_PEOPLE
        self._own_options = TaskName.parse(named.whole).options
        read = [read_as(file, named.options, keeps_subheaders=self._is_earlier) for file in files]
        self.is_leaf = read[0].is_leaf
        if self.is_leaf:
            self._options = {"targets": TARGET, "groups": USER, "person": "none", **self._options}
        self._files = list(map(without_totals, read))
        self._missing = named.missing
        self._least = 1
        """the people who had to share a value for the `summary` to have it"""
        self._is_summed_up = self._omits_words = False
        self._splits: dict[str, tuple[Places, Places, int]] = {}
        self._warn_of_unknown_columns()

    def _warn_of_unknown_columns(self) -> None:
        """``na=agge:999`` would just be a cell that no column has."""
        rows = self._files[0]
        for entry in several(self._options, "na"):
            name, _, cell = entry.rpartition(":")
            if is_number(cell) and name[:1].isalpha() and not column_and_cell(rows, entry)[0]:
                warn([f"{rows.file} has no column '{name}', so na={entry} changes nothing"])

    def summary(self, least: int | None = None) -> TableSummary:
        """What a schema needs to know, without values that fewer than ``least`` people share; default: the option.

        Unless that is 1, it has the words of a column only if they are few, or if the site itself names the column.
        """
        least = least or whole_option("least", self._options.get("least", LEAST), 10**9)
        self._least, self._is_summed_up = least, True
        roles, kinds, table = self._roles, self._kinds, self._table
        if least > 1 and is_number(roles.target) and "header" not in self._options:  # the names may be a sample
            raise UserError(f"say whether {table.rows.file} names its columns: add header=true or header=false")
        self._check_target(least)
        if least > 1:
            kinds = kinds | dict.fromkeys(self._withheld(), "withheld")

        def summed(column: str, kind: Kind, rows: Places) -> ColumnSummary:
            return summed_up(table, column, kind, rows, least, self._people_for(column))

        classes = several(self._options, "classes")
        train, test, tested = self._split(roles.target, classes)
        if classes:
            target = ColumnSummary(name=roles.target, kind="category", values=dict.fromkeys(classes, 0))
        else:
            rows = np.concatenate([train, test]) if kinds[roles.target] == "category" and not tested else train
            target = summed(roles.target, kinds[roles.target], rows)
        others = [column for column in table.rows.columns if column not in kinds]
        columns = [summed(column, kinds[column], train) for column in roles.inputs]
        columns += [ColumnSummary(name=name, kind="groups" if name == roles.group else "left out") for name in others]
        missing, normalise = list(self._named.missing), self._options.get("normalise") != "false"
        return TableSummary(rows=len(train), target=target, columns=columns, missing=missing, normalise=normalise)

    def _check_target(self, least: int) -> None:
        """By naming a column as the target, a server must not get what the site would keep to itself."""
        own, rows, target = self._own_options, self._files[0], self._roles.target
        if "targets" not in self._options or "targets" in own:
            return
        if target in _columns(rows, own, "skip"):
            raise UserError(f"the server's target '{target}' contradicts skip={own['skip']}: change one of them")
        has_own_classes = self._kinds[target] == "category" and "classes" not in self._options
        if (
            least > 1
            and has_own_classes
            and target not in self._named_by_site
            and self._may_identify_people([target], is_target=True)
        ):
            raise UserError(
                f"the values of the server's target '{target}' may identify people: to send them, "
                f"add targets={rows.option_for(target)} to the task of this site"
            )

    def _withheld(self) -> list[str]:
        """The inputs whose words may identify people, and which the site has not named itself. Warns of them."""
        rows, named = self._files[0], self._named_by_site
        categories = [name for name in self._roles.inputs if self._kinds[name] == "category" and name not in named]
        if withheld := self._may_identify_people(categories):
            found = f"the words in {listed(map(repr, withheld))} may identify people, so they stay at the site"
            option = "+".join(map(rows.option_for, withheld))
            warn([f"{rows.file}: {found}; to learn from them, add categories={option} to the site's own task"])
        return withheld

    def _may_identify_people(self, columns: Sequence[str], *, is_target: bool = False) -> list[str]:
        """Those of these columns that have many words for the people of the table, or that look like their names."""
        rows = np.arange(len(self._files[0]))
        owners = self._people.numbers if self._people else rows
        harmless = {name for name in columns if are_few(self._table.names(name).people(rows, owners), owners.max() + 1)}
        harmless -= {*personal_columns(self._files[0], [*harmless], self._people, is_target=is_target)}
        return [name for name in columns if name not in harmless]

    @cached_property
    def _named_by_site(self) -> set[str]:
        """The columns that the site itself has chosen to learn from, or to predict."""
        options = ("categories", "inputs", "targets")
        return {name for option in options for name in _columns(self._files[0], self._own_options, option)}

    def _people_for(self, column: str) -> People | None:
        """The people who share the values of a column. None if these are just its categories, as the site has said."""
        people = self._people
        is_chosen = column in self._named_by_site or (column == self._roles.target and "targets" not in self._options)
        if not (people and is_chosen and self._kinds[column] == "category") or "person" in self._options:
            return people
        has_a_value_for_each = people.numbers.max() < len(self._table.names(column).texts)
        return None if people.column == column or (has_a_value_for_each and not people.is_certain) else people

    def schema_alone(self) -> Schema:
        """The schema of this table if there are no other sites. It also has the classes that are only in the test."""
        summary, file = self.summary(least=1), self._files[0].file
        if self._rules >= FORMAT:
            self._omit_rare_words(summary)
        classes = summary["target"].get("values")
        if classes and "classes" not in self._options and self._split(self._roles.target, ())[2]:
            test = self._files[1]
            names = DataTable(test, self._options, ()).names(test.column("targets", [self._roles.target])).counts()
            new = [name for name, place in zip(names, places_among(list(classes), names), strict=True) if place < 0]
            if new:
                warn([f"{test.file}: no model can learn the classes that are only in the test: {listed(new)}"])
            classes |= dict.fromkeys(new, 0)
        elif classes and "classes" in self._options:  # only a site keeps these counts to itself
            stated, counts = list(classes), self._table.names(self._roles.target).counts()
            for count, place in zip(counts.values(), places_among(stated, counts), strict=True):
                if place >= 0:
                    classes[stated[place]] += count
        try:
            return merge({file.name: summary})
        except UserError as error:
            raise UserError(f"{file}: {error}{self._advice_for_text()}") from None

    def _omit_rare_words(self, summary: TableSummary) -> None:
        """The schema goes wherever the model goes, so it must not have a name that is in a cell by mistake.

        A class needs only a second row.
        """
        fewest = whole_option("least", self._options.get("least", fewest_rows(summary["rows"])), 10**9)
        thresholds = [(column, fewest) for column in summary["columns"] if column["kind"] == "category"]
        if "classes" not in self._options and fewest >= LEAST:
            thresholds.append((summary["target"], 2))
        for column, least in thresholds:
            values = column.get("values", {})
            kept = {word: rows for word, rows in values.items() if rows >= least or not is_word(word)}
            needed = 2 if column is summary["target"] else int(column["name"] in self._named_by_site)
            if len(values) > len(kept) >= needed:
                column["values"], self._omits_words, self._least = kept, True, fewest

    def unasked_words(self, summary: TableSummary) -> list[str]:
        """The columns whose words are in a `summary`, although the site has not named them, as options spell them."""
        stated = {*several(self._options, "classes")}
        return [
            self._files[0].option_for(column["name"])
            for column in (summary["target"], *summary["columns"])
            if column["name"] not in self._named_by_site
            and any(map(is_word, column.get("values", {}).keys() - (stated if column is summary["target"] else set())))
        ]

    def _advice_on_rare_classes(self) -> str:
        """The end of the warning of a class that the schema lacks, unless the user has chosen the classes."""
        if {"classes", "schema"} & self._options.keys():
            return ""
        if self._omits_words:
            return "; the schema omits a class with a single row: to keep it, list all with classes=A+B"
        withheld = f"a client withholds a class that fewer than {self._options.get('least', LEAST)} people have"
        return f"; {withheld}: to keep it, list all with classes=A+B, or lower that number with least="

    def _advice_on_rare_inputs(self) -> str:
        """The end of the warning of a category that the schema lacks, if this table has withheld rare ones."""
        if self._least == 1:
            return ""
        withheld = f"a client withholds a category that fewer than {self._least} people have"
        if self._omits_words:
            withheld = f"the schema omits a word that fewer than {self._least} training rows have"
        return f"; {withheld}: to keep it, lower that number with least="

    def _advice_for_text(self) -> str:
        """The end of an error, with the task that fine-tunes a model if there is nothing but text to learn from."""
        rows, inputs = self._files[0], self._roles.inputs
        texts = [column for column in inputs if self._kinds[column] == "text"]
        if not texts or any(self._kinds[column] not in ("text", "identifier", "empty") for column in inputs):
            return ""
        options = f"inputs={rows.option_for(texts[0])},targets={rows.option_for(self._roles.target)}"
        if "test" in self._options:
            options += f",test={self._options['test']}"
        return f". To learn from text, write {self._named.path}/hf:MODEL:{options}"

    def task(self, schema: Schema) -> Task:
        """The task with the rows of this table. Raises UserError if they do not fit the schema."""
        task = self.unchecked_task(schema)
        notes = _leakage(schema, {self: task}) if self.holds_out else ()
        return replace(task, notes=notes) if notes else task

    def with_clients(self, task: Task) -> Task:
        """The `task` with a client for each user, if the table has LEAF's form."""
        if not self.is_leaf or "groups" in self._named.options:
            return task
        assert task.schema
        train = self._split(task.schema.target.name, task.schema.classes)[0]
        users = groups_of(self._files[:1], self._options, [train], ignores_zeros=False)[0]
        assert users is not None
        names = tuple(map(str, np.unique(users)))
        has_known_users = len(names) == task.groups.max() + 1 and (task.test_groups >= 0).all()
        return replace(task, clients=names) if has_known_users else task

    def origins(self, schema: Schema) -> tuple[Path, Path]:
        """The file with the training rows, and that with the test rows."""
        tested = self._split(schema.target.name, schema.classes)[2]
        return self._files[0].file, self._files[tested].file

    def unchecked_task(self, schema: Schema) -> Task:
        """The `task`, without a search for test rows that are also training rows."""
        self._missing = [*self._named.missing, *schema.missing]
        tables = [aligned(rows, schema, self._options).with_missing(self._missing) for rows in self._files]
        if "_kinds" in vars(self):  # its columns are converted already
            tables[0] = self._table.with_missing(self._missing)
        else:
            self._warn_of_other_columns(schema)
        train, test, tested = self._split(schema.target.name, schema.classes)
        samples = partial(
            _samples, schema=schema, advice=self._advice_on_rare_classes(), of_inputs=self._advice_on_rare_inputs()
        )
        if tested:
            parts = [*samples(tables[0], [train]), *samples(tables[1], [test])]
        elif not self.holds_out:
            parts = 2 * samples(tables[0], [train])
        else:
            parts = samples(tables[0], [train, test])
        (trained, train), (held, test) = parts
        places = [train, test + tested * len(self._files[0])]
        groups = groups_of(self._files[: tested + 1], self._options, places, ignores_zeros=self._is_earlier)
        people = self._kept_together(schema.target.name)
        return replace(
            TableModel(self._named.model, schema).task(self._named.whole, self._options),
            train=trained,
            test=held,
            groups=groups[0],
            test_groups=groups[1],
            encoding=Encoding(
                is_summed_up=self._is_summed_up,
                people=people.numbers[train] if people and not self._is_earlier else None,
            ),
        )

    @cached_property
    def _roles(self) -> Roles:
        rows, options, people = self._files[0], dict(self._options), self._people
        if "skip" in options and not rows.find([options["skip"]]):
            # The option of a folder or a server is for all sites, and only some may have the column.
            own = several(self._own_options, "skip") if self._named.files else []
            skipped = several(options, "skip")
            lacking = [name for name in skipped if not rows.find([name]) and name not in own]
            warn(f"{rows.file} has no column '{name}' to skip" for name in lacking)
            options["skip"] = "+".join(name for name in skipped if name not in lacking)
        roles = roles_of(rows, options)
        if people and people.is_certain and not people.may_be_amounts:
            return replace(roles, person=people.column)
        return roles

    @cached_property
    def _people(self) -> People | None:
        rows = self._files[0]
        if "person" not in self._options:
            return find_people(rows)
        if self._options["person"] == "none":
            return None
        return People.in_column(rows, rows.column("person", [self._options["person"]]))

    @cached_property
    def _table(self) -> DataTable:
        used = [column for column in (self._roles.target, *self._roles.inputs) if column not in self._roles.categories]
        return DataTable(self._files[0], self._options, used, self._named.missing)

    @cached_property
    def _kinds(self) -> dict[str, Kind]:
        return kinds_of(self._table, self._roles, _ADVICE)

    def _warn_of_other_columns(self, schema: Schema) -> None:
        rows, names = self._files[0], [column.name for column in (schema.target, *schema.inputs)]
        known = {rows.find([name]) for name in (*names, *schema.skipped, self._options.get("groups", ""))}
        if others := [f"'{name}'" for name in rows.columns if name not in known]:
            warn([f"{rows.file}: the schema does not have {listed(others)}, so the model does not learn from that"])

    def _split(self, target: str, classes: Sequence[str]) -> tuple[Places, Places, int]:
        """The rows for training, those for the test, and the place of the file with the latter."""
        first, *others = self._files
        if (target := first.column("targets", [target])) not in self._splits:
            train, test = self._labelled(first, target, classes), np.arange(0)
            if others and ("test" in self._options or others[0].find([target])):
                test = self._labelled(others[0], others[0].column("targets", [target]), classes)
            if not len(train) or ("test" in self._options and not len(test)):
                raise UserError(f"{(others[0] if len(train) else first).file}: no row has a value in '{target}'")
            if not (tested := int(len(test) > 0)) and not self.holds_out:
                test = train
            elif not tested:
                if len(train) < 10:
                    raise UserError(f"{first.file} has too few rows to keep one in ten for the test: add test=FILE")
                warn(f"{rows.file} has no '{target}', so it cannot be the test" for rows in others)
                train, test = self._held_out(train, target)
            else:
                self._warn_of_people_in_both(others[0])
            if self._named.path.is_dir() and self._named.files:
                part = others[0].file.name if tested else "a tenth of it, which it keeps apart"
                tell(f"{self._named.path}: the run trains on {first.file.name} and tests on {part}.")
            shuffled = np.random.default_rng(0).permutation(test)  # for --test-samples: many tables are sorted
            self._splits[target] = train, shuffled, tested
        return self._splits[target]

    def _kept_together(self, target: str) -> People | None:
        """The people whose rows stay on one side of a split. In doubt they do, which can only make the test harder."""
        table, people = self._files[0], self._people
        if people is None or people.is_certain:
            return people
        is_other = people.column in (table.find([target]), table.find([self._options.get("groups", "")]))
        return None if self._rules < FORMAT or is_other or is_measured(table, people.column) else people

    def _held_out(self, rows: Places, target: str) -> tuple[Places, Places]:
        """Split rows into training and test, which gets one in ten people, or else one in ten rows."""
        table, people = self._files[0], None if self._is_earlier else self._kept_together(target)
        if people and people.column != target and people.most_rows(rows) > 1:
            subject = f"{table.file}: several rows have the same '{people.column}'"
            is_stated = "person" in self._options
            are_clients = people.column == table.find([self._options.get("groups", "")])  # each tests its own rows
            if are_clients and not is_stated:
                option = table.option_for(people.column)
                warn([f"{subject}, in both training and test: to test on other clients, add person={option}"])
            elif people.most_rows(rows) == len(rows):
                warn([f"{subject}, in both training and test: to test on another person, add test=FILE"])
            else:
                if not is_stated:
                    warn([f"{subject}, so they stay together in the training or the test; otherwise add person=none"])
                return people.split(rows)
        train, test = one_in_ten(len(rows))
        return rows[train], rows[test]

    def _warn_of_people_in_both(self, test: Rows) -> None:
        people = self._people
        if not (people and people.is_certain and (column := test.find([people.column]))):
            return
        if both := set(self._files[0].texts(people.column)) & set(test.texts(column)) - {""}:
            warn([f"{test.file}: {len(both):,} of the people in '{column}' are also in the training data"])

    def _labelled(self, rows: Rows, target: str, classes: Sequence[str]) -> Places:
        """The rows that have a target; warns of the others. NA is one only if it is among the ``classes``."""
        table = DataTable(rows, self._options, (), self._missing)
        missing = table.gaps(target, classes)
        for row in np.flatnonzero(missing)[:1]:
            is_among_words = rows.text(target, row).isalpha() and not is_number(rows.text(target, missing.argmin()))
            advice = "; if it is a class, list all with classes=A+B" if is_among_words else ""
            warn([f"{table.cell(target, row)} is missing, so the row is skipped ({missing.sum():,} in all){advice}"])
        return np.flatnonzero(~missing)


def _columns(rows: Rows, options: Mapping[str, str], option: str) -> list[str]:
    is_one = options.get(option) and rows.find([options[option]])
    return [rows.column(option, [name]) for name in ([options[option]] if is_one else several(options, option))]


def roles_of(rows: Rows, options: Mapping[str, str]) -> Roles:
    """The columns that the options name. Raises UserError if the table lacks one."""
    columns = partial(_columns, rows, options)
    usual = TARGETS if rows.has_header else list(rows.columns)[-1:]
    if not rows.has_header and "header" not in options:
        names = f"so its columns are called column1 to {usual[0]}; otherwise add header=true"
        warn([f"{rows.where(0)} looks like data and not like names, {names}"])
    try:
        target = rows.column("targets", [options["targets"]] if "targets" in options else usual)
    except UserError as error:
        raise UserError(f"{error}{_hint_at_header(rows, options.get('targets', ''))}") from None
    group = rows.column("groups", [options["groups"]]) if "groups" in options else ""
    skipped, numbers, categories = columns("skip"), columns("numbers"), columns("categories")
    chosen = columns("inputs") or [column for column in rows.columns if column not in (target, group)]
    inputs = [column for column in dict.fromkeys(chosen) if column not in skipped]
    if target in inputs:
        raise UserError(f"{rows.file}: '{target}' is the target, so it cannot be one of the inputs")
    if rows.has_header and (unnamed := [column for column in inputs if column in rows.unnamed]):
        warn([f"{rows.file}: the inputs without a name are called {listed(unnamed)}"])
    amounts = options.get("regression") == "true" or target in numbers
    classes = options.get("regression") == "false" or target in categories or "classes" in options
    both = [target] if amounts and classes else [column for column in numbers if column in categories]
    if both:
        raise UserError(f"the options say that '{both[0]}' has amounts, and also that it has categories: remove one")
    return Roles(
        target=target,
        group=group,
        inputs=inputs,
        are_chosen="inputs" in options,
        numbers=numbers,
        categories=categories,
        regression=amounts if amounts or classes else None,
    )


def _hint_at_header(rows: Rows, target: str) -> str:
    """The end of the error for a target that the table lacks, if the header may be the cause."""
    for row in range(min(len(rows), 20) if target else 0):
        if any(loose(rows.text(column, row)) == loose(target) for column in rows.columns):
            return f"; if {rows.unit} {rows.lines[row]} has the names, add header={rows.lines[row]}"
    return "; if the file has no names, add header=false" if any(map(is_number, rows.columns)) else ""


def groups_of(
    files: Sequence[Rows], options: Mapping[str, str], parts: Sequence[Places], *, ignores_zeros: bool
) -> list[NDArray[Any] | None]:
    """The groups of the rows in each part, which are counted through all files; None without the option."""
    if "groups" not in options:
        return [None] * len(parts)
    names = names_in(files, "groups", options["groups"], ignores_zeros=ignores_zeros)
    for row in np.sort(np.concatenate(parts)).tolist():
        if names[row] is None:
            raise UserError(f"{where(files, row)}: '{options['groups']}' is missing: fill it in, or remove the row")
    return [np.array([names[row] for row in part.tolist()]) for part in parts]


def _samples(
    table: DataTable, parts: Sequence[Places], *, schema: Schema, advice: str, of_inputs: str
) -> list[tuple[Samples, Places]]:
    """For each part, the samples and their rows: those whose class the schema has.

    ``advice`` ends the warning of another class, and ``of_inputs`` that of another category.
    """
    rows = np.concatenate(parts)
    targets, known = targets_of(table, schema, rows, advice)
    sizes = [int(own.sum()) for own in np.split(known, np.cumsum(list(map(len, parts)))[:-1])]
    if not all(sizes):
        raise UserError(f"{table.rows.file} has too few rows with one of the classes {listed(schema.classes)}")
    wholes = inputs_of(table, schema, rows[known], Encoding(), of_inputs), targets[known], rows[known]
    pieces = [np.split(one, np.cumsum(sizes)[:-1]) for one in wholes]
    return [(Samples.of((inputs, targets)), own) for inputs, targets, own in zip(*pieces, strict=True)]


def _of_sites(named: TaskName, schema: Schema | None) -> Task:
    """The task with a client for each table in a folder. Each gets the samples that it would have as a real site."""
    if "groups" in named.options:
        raise UserError(f"each table in {named.path} is a client: remove the option groups")
    test = Path(named.options["test"]).expanduser() if "test" in named.options else None
    files = files_of_clients(named.path, test)
    sites = {site: TableFiles(named, own, schema, schema.format if schema else FORMAT) for site, own in files.items()}
    schema = schema or merge({site: own.summary() for site, own in sites.items()})
    tasks = {site: own.unchecked_task(schema) for site, own in sites.items()}
    data: dict[str, Any] = {
        part: {site: getattr(task, part) for site, task in tasks.items()} for part in ("train", "test")
    }
    if test and not test.is_dir():
        data["test"] = tasks[min(tasks)].test
    notes = _leakage(schema, {sites[site]: task for site, task in tasks.items()})
    return replace(next(iter(tasks.values())), **data, notes=notes, encoding=_joint_encoding(list(tasks.values())))


def _leakage(schema: Schema, tasks: Mapping[TableFiles, Task]) -> tuple[str, ...]:
    """The warnings about rows that these tasks both train and test on, also across tasks."""
    train, test = {}, {}
    for table, task in tasks.items():
        train_file, test_file = table.origins(schema)
        train[train_file], test[test_file] = task.train.in_memory, task.test.in_memory
    return leakage_warnings(schema, train, test)


def _joint_encoding(sites: Sequence[Task]) -> Encoding:
    """The encoding of the samples of all sites, one after the other. Each site has its own people."""
    encodings, people, count = [], [], 0
    for site in sites:
        assert site.encoding
        encodings.append(site.encoding)
        people.append(count + (np.arange(len(site.train)) if site.encoding.people is None else site.encoding.people))
        count = people[-1].max() + 1  # type: ignore[assignment]
    return replace(
        encodings[0],
        people=np.concatenate(people) if any(encoding.people is not None for encoding in encodings) else None,
    )
