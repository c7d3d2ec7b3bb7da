"""What a report says, apart from how it looks. Builders make a `Document`, and each renderer draws one."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Literal, Self, TypeVar

from manyhands.utils.config.json_files import Json


class Priority(IntEnum):
    """The smallest view that shows something. Each view also has all that a smaller one has."""

    ESSENTIAL = 0
    """the headline, and the conditions under which it is true. No view leaves these out"""
    SCREEN = 1
    """a terminal, as far as it has room"""
    OVERVIEW = 2
    """a notebook, and the live page"""
    PAPER = 3
    """the PDF"""
    DETAIL = 4
    """the page"""


Role = Literal["headline", "finding", "point", "note", "problem"]


@dataclass(frozen=True)
class Sentence:
    """Findings continue the paragraph of a headline. Each point, note or problem stands alone."""

    text: str
    role: Role = "finding"
    priority: Priority = Priority.OVERVIEW
    rows: frozenset[str] = frozenset()
    """the keys of the rows that it names. A view that shows the sentence prefers them"""
    url: str = ""


@dataclass(frozen=True, kw_only=True)
class TableColumn:
    """What a table knows of a column besides its heading."""

    short: str = ""
    """its heading in a terminal, perhaps on several lines"""
    meaning: str = ""
    priority: Priority = Priority.SCREEN
    has_names: bool = False
    keeps_interval: bool = False
    """even in a terminal"""


@dataclass(frozen=True, kw_only=True)
class RowMarks:
    """What a table knows of a row besides its cells."""

    key: str = ""
    group: str = ""
    """a heading above it and its neighbours"""
    rank: int = 0
    """if room is short, the rows with the highest go first. A negative one outlasts those that a sentence names"""
    colour: str = ""
    details: Sequence[str] = ()
    footnote: str = ""
    """what keeps one of its numbers from misleading"""
    is_chosen: bool = False
    is_own: bool = False
    """whether it shows a strategy of your own. No view leaves it out"""


@dataclass(frozen=True, kw_only=True)
class Table:
    """``key`` is unique on a page and names the files. ``words`` explain it. A written number is a `Cell`."""

    key: str
    title: str
    words: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    columns: Sequence[TableColumn] = ()
    marks: Sequence[RowMarks] = ()
    """one for each row, or none"""
    plain: tuple[Sequence[str], Sequence[Sequence[object]]] | None = None
    """header and rows for programs: numbers in SI units, without words"""
    priority: Priority = Priority.OVERVIEW
    caption: str = ""
    """for a view without room for the ``words``: the title, with what one must know to read the cells"""
    is_ranking: bool = False
    """whether it belongs to the headline above it, and so needs no heading"""
    is_grid: bool = False
    """whether several lines form a row, of which only the first has a name"""
    may_turn: bool = False
    """whether its rows may become columns, to fit on paper"""

    @property
    def headed_columns(self) -> list[tuple[str, TableColumn]]:
        return list(zip(self.header, self.columns or [TableColumn()] * len(self.header), strict=True))

    @property
    def marked_rows(self) -> list[tuple[Sequence[str], RowMarks]]:
        return list(zip(self.rows, self.marks or [RowMarks()] * len(self.rows), strict=True))

    @property
    def footnotes(self) -> list[str]:
        return list(dict.fromkeys(marks.footnote for marks in self.marks if marks.footnote))

    @property
    def explanation(self) -> str:
        """The ``words`` and the meanings of the columns. Those of a ranking have a section of their own."""
        columns = () if self.is_ranking else self.headed_columns
        meanings = [f"{heading}: {column.meaning.rstrip('.')}." for heading, column in columns if column.meaning]
        return " ".join(filter(None, [self.words, *meanings, *self.footnotes]))

    def with_columns(self, places: Sequence[int]) -> Self:
        columns = self.headed_columns
        return replace(
            self,
            header=[self.header[place] for place in places],
            columns=[columns[place][1] for place in places],
            rows=[[row[place] for place in places] for row in self.rows],
        )

    def down_to(self, lowest: Priority) -> Self:
        places = [place for place, column in enumerate(self.columns) if column.priority <= lowest]
        return self.with_columns(places) if 0 < len(places) < len(self.columns) else self


@dataclass(frozen=True, kw_only=True)
class Chart:
    """A drawing, its numbers as a table, and a description for people who cannot see it."""

    spec: Json
    alt: str
    header: Sequence[str]
    rows: Sequence[Sequence[str]]
    measure: str = ""  # what the axis without a title shows: on the page, the title of the figure says it

    @property
    def wide(self) -> bool:
        """Whether it is as wide as the page allows."""
        return self.spec.get("width") == "container"

    @property
    def numbers(self) -> frozenset[tuple[str, ...]]:
        """Equal for charts that show the same, in whatever order and however they are drawn."""
        return frozenset(map(tuple, (self.header, *self.rows)))

    def with_layers(self, above: Sequence[Json], datasets: Json, *, below: Sequence[Json] = ()) -> Self:
        """Return a copy with more layers above and below its own, and with the ``datasets`` that they draw."""
        layers = [*below, *self.spec["layer"], *above]
        return replace(self, spec=self.spec | {"layer": layers, "datasets": self.spec["datasets"] | datasets})


@dataclass(frozen=True, kw_only=True)
class Figure:
    """A chart with its words. ``key`` is unique on a page, says what is shown, and names the files."""

    key: str
    title: str
    caption: str
    chart: Chart
    broad: bool = False  # whether it has a row of the page to itself
    more: Sequence["Figure"] = ()  # whose charts are in the same file
    name: str = ""  # by which users ask for it, if the end of its key does not tell
    remarks: Sequence[str] = ()  # the sentences of its caption that other figures may have too
    target_remark: str = ""  # the sentence of its caption about the line of the target
    where: str = ""  # the task, the condition or the run that it shows, if neither its title nor its caption says so
    has_failed: bool = False  # whether its chart is empty, and its caption says why


@dataclass(frozen=True)
class Figures:
    """Figures side by side. Of the ``choices``, each after its name, the reader sees one at a time."""

    figures: Sequence[Figure]
    choices: Sequence[tuple[str, Figure]] = ()
    priority: Priority = Priority.OVERVIEW


@dataclass(frozen=True)
class Command:
    """Lines to copy, after the ``words`` that say what they are for."""

    text: str
    words: str = ""
    priority: Priority = Priority.OVERVIEW
    is_shell: bool = True
    repeats: bool = False
    """whether it is the one that has made its sheet"""


@dataclass(frozen=True)
class Facts:
    """Names with their values or their explanations."""

    pairs: Sequence[tuple[str, str]]
    style: Literal["facts", "common", "explained", "meanings"] = "facts"
    priority: Priority = Priority.OVERVIEW


@dataclass(frozen=True, kw_only=True)
class Formulas:
    """Those of the speedup and the efficiency, for a view that can set mathematics."""

    has_target: bool
    has_weak_scaling: bool
    priority: Priority = Priority.PAPER


@dataclass(frozen=True, kw_only=True)
class Film:
    """An episode. ``pictures`` are SVG elements in boxes of 100 × 60."""

    name: str
    colour: str
    result: str
    pictures: list[str]
    seconds: float
    """until it begins again, the same for all films side by side"""
    end: float
    """the percentage of this time after which the last picture stays"""


@dataclass(frozen=True)
class Films:
    films: Sequence[Film]
    priority: Priority = Priority.DETAIL


@dataclass(frozen=True)
class Play:
    """What a reader can play."""

    content: Json
    """for the script: the series, and the charts without data"""
    metric: str
    """what the learning curves show"""
    names: dict[int, str]
    """of the series that a reader can choose, by their places"""
    others: dict[str, list[str]]
    """by the reason, the names of series that cannot be played"""
    priority: Priority = Priority.DETAIL


B = TypeVar("B")


@dataclass(frozen=True, kw_only=True)
class Section:
    """A part of a document. A view leaves it out if it shows none of its blocks."""

    title: str = ""
    blocks: Sequence["Block"]
    key: str = ""
    about: str = ""
    """a few words beside the title or the headline"""
    priority: Priority = Priority.ESSENTIAL
    style: Literal["", "answer", "sheet", "details", "run", "columns", "commands"] = ""
    fold: Literal["", "open", "closed"] = ""
    is_appendix: bool = False
    colour: str = ""
    status: str = ""
    noun: str = "prediction"
    """by which a title counts it, if it is a sheet"""

    def find(self, kind: type[B]) -> Iterator[B]:
        """Yield all blocks of a kind, at any depth."""
        for block in self.blocks:
            if isinstance(block, kind):
                yield block
            if isinstance(block, Section):
                yield from block.find(kind)

    @property
    def figures(self) -> list[Figure]:
        groups = ([*group.figures, *(figure for _, figure in group.choices)] for group in self.find(Figures))
        return [figure for group in groups for figure in group]

    def changed(self, change: Callable[["Block"], "Block | None"]) -> Self:
        """With each block at any depth replaced, or left out for None. Empty sections go too."""
        blocks = []
        for block in map(change, self.blocks):
            kept = block.changed(change) if isinstance(block, Section) else block
            if kept and not _is_empty(kept):
                blocks.append(kept)
        return replace(self, blocks=blocks)

    def down_to(self, lowest: Priority) -> Self:
        """What a view of this size shows."""

        def shown(block: Block) -> Block | None:
            if block.priority > lowest:
                return None
            return block.down_to(lowest) if isinstance(block, Table) else block

        return self.changed(shown)

    @property
    def paragraphs(self) -> list["Block"]:
        """The blocks, with each finding joined to the headline or the finding before it."""
        blocks: list[Block] = []
        for block in self.blocks:
            match blocks[-1:], block:
                case [Sentence(role="headline" | "finding") as before], Sentence(role="finding", text=text):
                    blocks[-1] = replace(before, text=f"{before.text} {text}")
                case _:
                    blocks.append(block)
        return blocks


Block = Sentence | Table | Figures | Command | Facts | Formulas | Films | Play | Section


@dataclass(frozen=True, kw_only=True)
class Document(Section):
    author: str = ""
    shows_title: bool = False
    """if not, its first headline or section says enough"""


def each_as(role: Role, texts: Iterable[str], priority: Priority = Priority.OVERVIEW) -> list[Sentence]:
    return [Sentence(text, role, priority) for text in texts if text]


def _is_empty(block: Block) -> bool:
    match block:
        case Sentence(text="") | Command(text="") | Table(rows=[]) | Facts(pairs=[]) | Films(films=[]):
            return True
        case Figures(figures=[], choices=[]) | Section(blocks=[]):
            return True
    return False
