"""Reads the author's own text from Markdown: sections, lists, tables, code, formulas, images and placed results.

The result is plain data. The templates set its strings as text, so they cannot become Typst code, HTML or JavaScript.
"""

import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import groupby
from pathlib import Path
from urllib.parse import unquote

from markdown_it.token import Token
from markdown_it.tree import SyntaxTreeNode

from manyhands.report.document import Figure, Table
from manyhands.report.renderers.formulas import FormulaDrawer
from manyhands.report.renderers.images import read_image
from manyhands.report.renderers.markdown import parse
from manyhands.utils.config.json_files import Json
from manyhands.utils.errors import UserError
from manyhands.utils.files.text_files import read_text
from manyhands.utils.terminal import terminal

DEEPEST = 12
"""levels of blocks in blocks, where a list and its item are two. The parser drops what is deeper than 20"""
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_BAR = re.compile(r"(?<!\\)\|")
_WIDTH = re.compile(r"\{ *width *= *([1-9]\d?|100) *% *\}")
_PLACED = ("figure:", "table:")
_RESULTS = re.compile(r"\bresults?\b", re.IGNORECASE)
_LATER = re.compile(r"\b(discussion|conclusions?|references)\b", re.IGNORECASE)
_SECTION = re.compile(r"[\d. ]*(abstract|summary|introduction|results?|discussion|conclusions?)", re.IGNORECASE)


@dataclass(frozen=True, kw_only=True)
class AuthorText:
    """The author's text, divided at the place of the report's results.

    That is the end of the section "Results" if there is one (``has_results``). Otherwise the results precede the
    discussion, conclusion or references, or follow the whole text. If the text places results itself, all others
    follow it.
    """

    title: str
    before: list[Json]
    after: list[Json]
    has_results: bool
    placed: Mapping[str, Figure | Table] = field(default_factory=dict)
    """the results that the text places, by their addresses"""

    @classmethod
    def of(cls, blocks: Sequence[Json], title: str = "") -> "AuthorText":
        """A first heading that stands above all others is the title, unless another ``title`` is given."""
        blocks = list(blocks)
        if _begins_with_title(blocks) and title in ("", _words(blocks[0])):
            title = _words(blocks.pop(0))
        top = min((block["level"] for block in blocks if block["kind"] == "heading"), default=1)
        blocks = [block | {"level": block["level"] - top + 1} if "level" in block else block for block in blocks]
        sections = {place: _words(block) for place, block in enumerate(blocks) if block.get("level") == 1}
        results = next((place for place, name in sections.items() if _RESULTS.search(name)), None)
        if results is None:
            later = [place for place, name in sections.items() if _LATER.search(name)]
        else:
            later = [place for place in sections if place > results]
        if any("image" not in exhibit for exhibit in _exhibits(blocks)):
            later, results = [], None
        end = min(later, default=len(blocks))
        return cls(title=title, before=blocks[:end], after=blocks[end:], has_results=results is not None)

    @property
    def exhibits(self) -> list[Json]:
        """The images, figures and tables to which the text gives numbers."""
        return list(_exhibits([*self.before, *self.after]))

    @property
    def results_heading(self) -> str:
        """The heading above the report's results, if they need one."""
        if self.placed:
            return "Further results"
        return "" if self.has_results else "Results"

    @cached_property
    def parts(self) -> dict[str, list[Figure]]:
        """Each placed figure as a figure for each of its charts, with keys that nothing else has."""
        parts = {}
        for address, figure in self.placed.items():
            if isinstance(figure, Figure):
                more = enumerate(figure.more, 2)
                parts[address] = [figure, *(replace(one, key=f"{figure.key}_{n}", caption="") for n, one in more)]
        return parts


def _exhibits(blocks: Sequence[Json]) -> Iterator[Json]:
    for block in blocks:
        yield from block.get("exhibits", ())
        for inner in (block.get("blocks", ()), *block.get("items", ())):
            yield from _exhibits(inner)


def _begins_with_title(blocks: Sequence[Json]) -> bool:
    levels = [block["level"] for block in blocks if block["kind"] == "heading"]
    if len(levels) < 2 or blocks[0]["kind"] != "heading":
        return False
    return levels[0] < min(levels[1:]) and not _SECTION.fullmatch(_words(blocks[0]))


def _words(heading: Json) -> str:
    return "".join(span["text"] for span in heading["spans"])


def read_own_text(file: Path) -> list[Json]:
    """The blocks of a Markdown file, each with its ``kind``.

    Raises UserError if the file is no text, if it is empty, or if a part of it is wrong or would be lost.
    """
    text = read_text(file, missing=": --text needs a Markdown file", warn=terminal.warn)
    text = _COLOUR.sub("", text).replace("\u00a0", " ")  # as pasted from a terminal or a web page
    tokens = parse(text)
    if not tokens:
        raise UserError(f"{file} has no text: write your sections into it, or remove --text")
    for token in tokens:
        _keep_products(token.children or ())
    _check(file, tokens, text.split("\n"))
    reader = _InlineReader(file, tokens)
    for before, token in zip([None, *tokens], tokens, strict=False):  # emphasis can be nested too deeply for a tree
        if token.type == "fence" and token.info.strip() == "math":
            token.meta["spans"] = [reader.formula(token.content, reader.where(token), is_display=True)]
        elif token.children is not None:
            is_paragraph = before is not None and before.type == "paragraph_open"
            token.meta["spans"], token.children = list(reader.spans(token, token.children, is_paragraph)), None
    return _blocks(SyntaxTreeNode(tokens))


def _keep_products(tokens: Sequence[Token]) -> None:
    """Make stars directly after a number, a letter or a bracket text again: Markdown would print 2*3*4 as 234."""
    are_products: list[bool] = []
    for before, token in zip([None, *tokens], tokens, strict=False):
        if token.tag in ("em", "strong"):
            if token.nesting > 0:
                are_products.append(bool(before and re.search(r"[0-9A-Za-z)]$", before.content)))
            if are_products[-1] if token.nesting > 0 else are_products.pop():
                token.type, token.tag, token.nesting, token.content = "text", "", 0, token.markup


def _check(file: Path, tokens: Sequence[Token], lines: Sequence[str]) -> None:
    columns = 0
    for token in tokens:
        columns = 0 if token.type == "table_open" else columns + (token.type == "th_open")
        if not token.map:
            continue
        where, line = f"{file}, line {token.map[0] + 1}", lines[token.map[0]]
        if token.level > DEEPEST:
            raise UserError(f"{where}: lists or quotes are nested too deeply; use at most 5 levels")
        if token.type == "tr_open" and columns:
            cells = _BAR.split(line.lstrip("> \t").removeprefix("|"))
            if any(cell.strip() for cell in cells[columns:]):
                raise UserError(f"{where}: the row has more cells than the header; for a bar in a cell, write \\|")
        if token.type == "paragraph_open" and line.lstrip().startswith("|") and line.rstrip().endswith("|"):
            terminal.warn([f"{where} stays plain text: a table needs |---| for each column, right below its header"])
        if token.type == "paragraph_open" and line.strip() == "$$":
            raise UserError(f"{where}: the formula has no end; close it with $$ before the next empty line")


def _blocks(parent: SyntaxTreeNode) -> list[Json]:
    blocks: list[Json] = []
    for node in parent.children:
        spans = _content(node) if node.type == "paragraph" else node.meta.get("spans")
        blocks += [_block(node)] if spans is None else _divided(spans)
    return blocks


def _divided(spans: Sequence[Json]) -> Iterator[Json]:
    """A paragraph as blocks. Its exhibits and displayed formulas stand between the parts of its text."""
    is_only_exhibits = all("address" in span or span["text"].isspace() for span in spans)
    kept = [span for span in spans if "address" in span or not is_only_exhibits]
    for kind, group in groupby(kept, key=lambda span: span.get("kind", "paragraph")):
        own = list(group)
        if kind == "formula":
            yield from own
        elif kind != "paragraph":
            yield {"kind": "exhibits", "exhibits": own}
        elif _words({"spans": own}).strip():
            own[0]["text"] = own[0]["text"].lstrip()
            yield {"kind": kind, "spans": own}


def _block(node: SyntaxTreeNode) -> Json:
    match node.type:
        case "heading":
            return {"kind": "heading", "level": int(node.tag[1]), "spans": _content(node)}
        case "bullet_list" | "ordered_list":
            start = node.attrs.get("start", 1) if node.type == "ordered_list" else None
            return {"kind": "list", "start": start, "items": [_blocks(item) for item in node.children]}
        case "blockquote":
            return {"kind": "quote", "blocks": _blocks(node)}
        case "table":
            rows = [row.children for part in node.children for row in part.children]
            header, *body = ([_content(cell) for cell in row] for row in rows)
            align = [str(cell.attrs.get("style", "left")).removeprefix("text-align:") for cell in rows[0]]
            return {"kind": "table", "align": align, "header": header, "rows": body}
        case "hr":
            return {"kind": "rule"}
        case _:
            return {"kind": "code", "text": node.content.removesuffix("\n"), "language": node.info.strip() or None}


def _content(node: SyntaxTreeNode) -> list[Json]:
    return list(node.children[0].meta["spans"])


def _normalized(address: str) -> str:
    """Return one spelling for all addresses of a file. Editors write ``./my%20plot.png`` for ``my plot.png``."""
    return posixpath.normpath(unquote(address).replace("\\", "/"))


class _InlineReader:
    """Reads what is inside of paragraphs, headings and cells.

    An exhibit is written like an image, and its address is a file, ``figure:NAME`` or ``table:NAME``. A link to that
    address gives its number.
    """

    def __init__(self, file: Path, tokens: Sequence[Token]) -> None:
        self._file = file
        self._labels: dict[str, str] = {}
        for token in tokens:
            for address in (str(child.attrs["src"]) for child in token.children or () if child.type == "image"):
                if _normalized(address) in self._labels and address.startswith(_PLACED):
                    advice = f"to refer to it, write []({address})"
                    raise UserError(f"{self.where(token, address)}: {address} is placed twice; {advice}")
                noun = "Table" if address.startswith("table:") else "Figure"
                number = 1 + sum(label.startswith(noun) for label in self._labels.values())
                self._labels.setdefault(_normalized(address), f"{noun} {number}")

    @cached_property
    def _drawer(self) -> FormulaDrawer:
        return FormulaDrawer()

    def where(self, block: Token, part: str = "") -> str:
        """The file and the line in which a block begins, or in which it has this part."""
        assert block.map
        lines_before = block.content.count("\n", 0, max(0, block.content.find(part)))
        return f"{self._file}, line {block.map[0] + lines_before + 1}"

    def formula(self, latex: str, where: str, *, is_display: bool) -> Json:
        drawn = self._drawer.draw(latex, where, is_display=is_display)
        if drawn is None:
            return {"text": "", "styles": []}
        return {"kind": "formula" if is_display else "paragraph", "text": latex.strip(), "formula": drawn}

    def spans(self, block: Token, tokens: Sequence[Token], is_paragraph: bool = False) -> Iterator[Json]:
        """Formulas, exhibits, and pieces of text with their ``styles``: strong, em, s or code."""
        styles: list[str] = []
        after_link = ""
        for token, following in zip(tokens, [*tokens[1:], None], strict=False):
            text = {"softbreak": " ", "hardbreak": "\n", "link_close": after_link}.get(token.type, token.content)
            if token.type in ("math", "display"):
                yield self.formula(text, self.where(block, text), is_display=is_paragraph and token.type == "display")
            elif token.type == "image":
                yield self._exhibit(block, token, following, is_paragraph)
            elif token.type == "link_open":
                after_link = self._after_link(block, token, is_empty=bool(following and following.type == "link_close"))
            elif token.nesting > 0:
                styles.append(token.tag)
            elif token.nesting < 0 and token.tag != "a":
                styles.pop()
            elif text:
                yield {"text": text, "styles": sorted({*styles, *(["code"] if token.tag == "code" else [])})}

    def _after_link(self, block: Token, link: Token, *, is_empty: bool) -> str:
        """The number of an exhibit, or else the address, as on paper."""
        address = str(link.attrs["href"])
        label = self._labels.get(_normalized(address), "").replace(" ", "\u00a0")
        is_reference = address.startswith(_PLACED) or (is_empty and address and "://" not in address)
        if is_reference and not label:
            advice = f"write ![]({address}) where it belongs"
            raise UserError(f"{self.where(block, address)}: {address} has no number, as it is not placed; {advice}")
        if not address or link.markup == "autolink":
            return ""
        shown = label or address
        return shown if is_empty else f" ({shown})"

    def _exhibit(self, block: Token, image: Token, following: Token | None, is_paragraph: bool) -> Json:
        address = str(image.attrs["src"])
        where, is_table = self.where(block, address), address.startswith("table:")
        if not is_paragraph:
            raise UserError(f"{where}: {address} cannot stand in a heading, a caption or a cell; give it its own line")
        exhibit: Json = {
            "kind": "table" if is_table else "figure",
            "address": address,
            "where": where,
            "label": self._labels[_normalized(address)],
            "caption": list(self.spans(block, image.children or ())),
            "width": None,
        }
        if following and (width := _WIDTH.match(following.content)):
            exhibit["width"], following.content = int(width[1]), following.content[width.end() :]
        if address.startswith(_PLACED):
            return exhibit
        return exhibit | {"image": read_image(address, self._file.parent, where)}
