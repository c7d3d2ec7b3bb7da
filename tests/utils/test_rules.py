"""What depends on the operating system stays in ``utils/``, where each system gets its own way."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "src" / "manyhands"
LINUX = "clusters/emulated_hosts/"
"""they need Linux, and say so; but other systems import them"""
UNIX_MODULES = "fcntl|grp|pty|pwd|resource|termios|tty"
OF_A_SYSTEM = re.compile(
    rf"^ *(import|from) ({UNIX_MODULES}|msvcrt|psutil|select|signal|winreg)\b"
    r"|\bsys\.platform|\bplatform\.system|\bos\.name\b|[\"']/(proc|sys|dev|tmp)/|get_context\(|if_nameindex|process_time\("
    r"|\bos\.(fork|kill|sched_|setpg|setsid|gete?uid|pread|pwrite|sysconf|uname|nice|statvfs|symlink|link)"
    r"|\.(symlink|hardlink)_to\(|CDLL\(None|process_group=\d|start_new_session|preexec_fn|add_signal_handler|SO_REUSE",
    re.MULTILINE,
)
NOT_EVERYWHERE = re.compile(rf"^(import|from) ({UNIX_MODULES})\b", re.MULTILINE)


def sources(folder: Path, *excepted: str) -> Iterator[tuple[str, str]]:
    for file in folder.rglob("*.py"):
        if not (name := file.relative_to(folder).as_posix()).startswith(excepted):
            yield name, file.read_text(encoding="utf-8")


def default_encodings(code: str) -> list[int]:
    """The lines that read or write text in the encoding of the system, which is not UTF-8 on Windows."""
    if not re.search(r"open\(|_text\(|text=True", code):
        return []
    lines = []
    for call in (node for node in ast.walk(ast.parse(code)) if isinstance(node, ast.Call)):
        name = getattr(call.func, "attr", getattr(call.func, "id", ""))
        texts = [str(one.value) for one in call.args if isinstance(one, ast.Constant)]
        options = {one.arg for one in call.keywords}
        method = isinstance(call.func, ast.Attribute)
        opens = name == "open" and (not method or any(re.fullmatch("[rwax]t?[+]?", text) for text in texts))
        binary = opens and any(re.fullmatch("[rwax][+]?b[+]?", text) for text in texts)
        as_text = (
            opens
            or (method and name in ("read_text", "write_text"))
            or (name in ("run", "Popen") and "text" in options)
        )
        if as_text and not (binary or "encoding" in options or "utf-8" in texts):
            lines.append(call.lineno)
    return lines


@pytest.mark.slow
def test_only_one_part_knows_the_system() -> None:
    found = [(name, one[0]) for name, code in sources(PACKAGE, "utils/", LINUX) for one in OF_A_SYSTEM.finditer(code)]
    assert not found


@pytest.mark.slow
def test_every_system_can_import_the_package_and_the_tests() -> None:
    everything = [*sources(PACKAGE), *sources(ROOT / "tests", "utils/machine/pretend/")]
    assert not [name for name, code in everything if NOT_EVERYWHERE.search(code)]


@pytest.mark.slow
def test_text_has_an_encoding() -> None:
    assert not [(name, line) for name, code in sources(PACKAGE, LINUX) for line in default_encodings(code)]


@pytest.mark.parametrize(
    ("code", "wrong"),
    [
        *((code, True) for code in ("open(a)", "a.open('w')", "a.read_text()", "a.write_text(b)", "run(a, text=True)")),
        *((code, False) for code in ("open(a, 'r+b')", "a.read_text('utf-8')", "open(a, encoding=b)", "os.open(a, b)")),
    ],
)
def test_a_default_encoding_would_be_seen(code: str, wrong: bool) -> None:
    assert bool(default_encodings(code)) == wrong
