"""The author's Markdown as tokens: CommonMark with GitHub's tables, and with formulas.

Comments and front matter are skipped, as in the previews of editors. Other HTML stays text.
"""

import re

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock
from markdown_it.rules_core import StateCore
from markdown_it.rules_inline import StateInline
from markdown_it.token import Token

_IN_LINE = re.compile(
    r"""\$\$ (?P<display>[^`]+?) \$\$
    | \\\( ([^`]+?) \\\)
    | (?!\$[\d.][^$]*\$[\d.\\]) \$ (?!\s) ((?:\\.|[^\\$`])+) (?<![\s(/]) \$  # but not $5-$10, $5 and $10, or $A/$B
    | (\\eqref\{[^{}]+\})
    | \$\ ([^$`\\^]*[\\^][^$`]*) \ \$  # with spaces only if it looks like LaTeX
    """,
    re.VERBOSE,
)
_ON_OWN_LINES = re.compile(
    r"""\$\$ ((?:(?!\$\$).)+) \$\$
    | \\\[ ((?:(?!\\\]).)+) \\\]
    | (\\begin\{([a-z]+\*?)\} .* \\end\{\4\})
    | (\\(?:newcommand|DeclareMathOperator) [^\n]*)
    """,
    re.DOTALL | re.VERBOSE,
)
_COMMENT = re.compile(r"<!--(?:(?!-->).)*-->", re.DOTALL)
_HIDDEN_LINES = re.compile(rf"(?:{_COMMENT.pattern}|\A---\n[\w-]+:(?:(?!\n\n).)*?\n---) *(?=\n|\Z)", re.DOTALL)
"""a comment, or the front matter"""
_AS_IN_OBSIDIAN = re.compile(r"!\[\[([^\[\]|\n]+)(?:\|[^\[\]\n]*)?\]\]")
_CODE_OR_IMAGE_NAME = re.compile(
    r"""(`+).*?\1|(?<=\]\()((?:[^<>"()\n]|\([^()\n]*\))+\.(?:png|jpe?g|svg))(?=\))""", re.IGNORECASE | re.DOTALL
)


class _Parser(MarkdownIt):
    """Leaves addresses as they are written. No view makes a link of one."""

    def normalizeLink(self, url: str) -> str:
        return url

    def validateLink(self, url: str) -> bool:
        return True


def parse(text: str) -> list[Token]:
    """A formula is a token ``math`` or ``display`` in a line, or else a fence with the language ``math``."""
    parser = _Parser("commonmark", {"html": False}).enable(["table", "strikethrough"])
    parser.core.ruler.before("inline", "image names", _allow_spaces_in_image_names)
    parser.block.ruler.before("fence", "display", _formula_on_own_lines, {"alt": ["paragraph", "blockquote", "list"]})
    parser.inline.ruler.before("escape", "math", _formula_in_line)
    parser.block.ruler.before("table", "hidden", _skip_hidden_lines, {"alt": ["paragraph"]})
    parser.inline.ruler.before("autolink", "comment", _skip_comment)
    parser.inline.ruler.before("image", "embedded", _image_as_in_obsidian)
    return parser.parse(text)


def _skip_hidden_lines(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    match = _HIDDEN_LINES.match(state.src, state.bMarks[start] + state.tShift[start])
    if not match or state.is_code_block(start):
        return False
    if not silent:
        state.line = min(end, start + match[0].count("\n") + 1)
    return True


def _skip_comment(state: StateInline, silent: bool) -> bool:
    if match := _COMMENT.match(state.src, state.pos, state.posMax):
        state.pos = match.end()
    return bool(match)


def _image_as_in_obsidian(state: StateInline, silent: bool) -> bool:
    if not (match := _AS_IN_OBSIDIAN.match(state.src, state.pos, state.posMax)):
        return False
    if not silent:
        state.push("image", "img", 0).attrs["src"] = match[1]
    state.pos = match.end()
    return True


def _allow_spaces_in_image_names(state: StateCore) -> None:
    for token in state.tokens:
        if token.type == "inline":
            token.content = _CODE_OR_IMAGE_NAME.sub(lambda it: f"<{it[2]}>" if it[2] else it[0], token.content)


def _formula_in_line(state: StateInline, silent: bool) -> bool:
    if not (match := _IN_LINE.match(state.src, state.pos, state.posMax)):
        return False
    if not silent:
        state.push("display" if match["display"] else "math", "", 0).content = next(filter(None, match.groups()))
    state.pos = match.end()
    return True


def _formula_on_own_lines(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Take its lines before other rules do, which would find a list in ``+ b``, and a heading above ``=``."""
    if not state.src.startswith(
        ("$$", "\\[", "\\begin{", "\\newcommand", "\\Declare"), state.bMarks[start] + state.tShift[start]
    ):
        return False
    for after in range(start + 1, end + 1):
        if match := _ON_OWN_LINES.fullmatch(state.getLines(start, after, state.blkIndent, False).strip()):
            if not silent:
                token = state.push("fence", "code", 0)
                token.info, token.content, token.map = "math", next(filter(None, match.groups())), [start, after]
                state.line = after
            return True
        if state.isEmpty(after):
            break
    return False
