"""Reads the author's own sections, lists and tables from Markdown, for the PDF.

The result is plain data. The template sets its strings as text and evaluates none, so they cannot become Typst code.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token
from markdown_it.tree import SyntaxTreeNode

from manyhands.utils.config.json_files import Json
from manyhands.utils.config.text_files import read_text
from manyhands.utils.errors import UserError
from manyhands.utils.system import terminal

DEEPEST = 12
"""levels of blocks in blocks, where a list and its item are two. The parser drops what is deeper than 20"""
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")
_BAR = re.compile(r"(?<!\\)\|")
_RESULTS = re.compile(r"\bresults?\b", re.IGNORECASE)
_LATER = re.compile(r"\b(discussion|conclusions?|references)\b", re.IGNORECASE)
_SECTION = re.compile(r"[\d. ]*(abstract|summary|introduction|results?|discussion|conclusions?)", re.IGNORECASE)


@dataclass(frozen=True, kw_only=True)
class AuthorText:
    """The author's text, divided at the place of the report's results.

    That is the end of the section "Results" if there is one (``has_results``). Otherwise the results precede the
    discussion, conclusion or references, or follow the whole text.
    """

    title: str
    before: list[Json]
    after: list[Json]
    has_results: bool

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
        end = min(later, default=len(blocks))
        return cls(title=title, before=blocks[:end], after=blocks[end:], has_results=results is not None)


def _begins_with_title(blocks: Sequence[Json]) -> bool:
    levels = [block["level"] for block in blocks if block["kind"] == "heading"]
    if len(levels) < 2 or blocks[0]["kind"] != "heading":
        return False
    return levels[0] < min(levels[1:]) and not _SECTION.fullmatch(_words(blocks[0]))


def _words(heading: Json) -> str:
    return "".join(span["text"] for span in heading["spans"])


def read_own_text(file: Path) -> list[Json]:
    """The blocks of a file in CommonMark with GitHub's tables, each with its ``kind``. HTML stays text.

    Raises UserError if the file is no text, if it is empty, or if a part of it would be lost.
    """
    text = read_text(file, missing=": --text needs a Markdown file", warn=terminal.warn)
    text = _COLOUR.sub("", text).replace("\u00a0", " ")  # as pasted from a terminal or a web page
    tokens = MarkdownIt("commonmark", {"html": False}).enable(["table", "strikethrough"]).parse(text)
    if not tokens:
        raise UserError(f"{file} has no text: write your sections into it, or remove --text")
    for token in tokens:
        _keep_products(token.children or ())
    _check(file, tokens, text.split("\n"))
    for token in tokens:  # emphasis can be nested too deeply for a tree
        token.meta["spans"], token.children = list(_spans(token.children or ())), None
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
        if any(child.type == "image" for child in token.children or ()):
            terminal.warn([f"{where}: the PDF shows only the description of your image"])


def _blocks(parent: SyntaxTreeNode) -> list[Json]:
    return [_block(node) for node in parent.children]


def _block(node: SyntaxTreeNode) -> Json:
    match node.type:
        case "heading":
            return {"kind": "heading", "level": int(node.tag[1]), "spans": _content(node)}
        case "paragraph":
            return {"kind": "paragraph", "spans": _content(node)}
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
            return {"kind": "code", "text": node.content.removesuffix("\n")}


def _content(node: SyntaxTreeNode) -> list[Json]:
    return list(node.children[0].meta["spans"])


def _spans(tokens: Sequence[Token]) -> Iterator[Json]:
    """Pieces of text with their ``styles``: strong, em, s or code. A link has its address after it, as on paper."""
    styles: list[str] = []
    address = ""
    for token in tokens:
        text = {"softbreak": " ", "hardbreak": "\n", "link_close": address}.get(token.type, token.content)
        if token.tag == "a":
            address = f" ({token.attrs['href']})" if token.attrs.get("href") and token.markup != "autolink" else ""
        elif token.nesting > 0:
            styles.append(token.tag)
        elif token.nesting < 0:
            styles.pop()
        if text:
            yield {"text": text, "styles": sorted({*styles, *(["code"] if token.tag == "code" else [])})}
