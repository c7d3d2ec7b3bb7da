"""Reads torchrun's flags in a command of ``manyhands launch``. This imports no torch."""

import os
import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from manyhands.cli.parser.reader import with_hyphens
from manyhands.utils.errors import UserError


class Takes(NamedTuple):
    """The values of a flag that ``launch`` can honour."""

    pattern: str
    advice: str
    """for any other value"""


_COUNT = r"[1-9]\d{0,3}"
_TEXT = Takes(".+", "give it a value")
_NUMBER = Takes(r"\d{1,6}", "give a whole number, such as 3")
_STREAMS = Takes(r"[0-3]|\d:[0-3](,\d:[0-3])*", "give 1 for stdout, 2 for stderr or 3 for both, or pairs as in 0:1,1:2")
_SIGNAL = "SIG(TERM|INT|HUP|QUIT)"
_TIMEOUT = r"(timeout|join_timeout|read_timeout|close_timeout|last_call_timeout)=[1-9]\d{0,5}"
_SETTING = rf"\s*({_TIMEOUT}|is_host=(?i:[01tfyn]|true|false|yes|no)|store_type=tcp)\s*"
_NOTHING = "(?!)"

SWITCHES = ("--standalone", "--no-python", "--run-path", "--use-env")
FLAGS = {
    "--nnodes": Takes(f"{_COUNT}(:{_COUNT})?", "give a number from 1 to 9999, or a range such as 1:4"),
    "--nproc-per-node": Takes(f"{_COUNT}|auto|cpu|gpu|xpu", "give a number from 1 to 9999, or gpu, cpu or auto"),
    "--node-rank": _NUMBER,
    "--master-addr": _TEXT,
    "--master-port": Takes(r"\d{1,5}", "give a port, such as 29500"),
    "--local-addr": _TEXT,
    "--rdzv-backend": Takes("c10d|static", "give c10d; for a store on a machine of its own, run --store-only there"),
    "--rdzv-endpoint": Takes(r"(\[.+\]|[^:]+)(:\d{1,5})?", "give a host and a port, such as 10.0.0.1:29400"),
    "--rdzv-id": _TEXT,
    "--rdzv-conf": Takes(
        f"{_SETTING}(,{_SETTING})*", "give only is_host and timeouts; --timeout says when a store counts as lost"
    ),
    "--max-restarts": _NUMBER,
    "--shutdown-timeout": _NUMBER,
    "--monitor-interval": Takes(r"(?=.*[1-9])\d{0,4}\.?\d*", "give seconds, such as 0.5"),
    "--exit-barrier-timeout": Takes(r"\d+\.?\d*", "give seconds, such as 300"),
    "--role": _TEXT,
    "--log-dir": _TEXT,
    "--redirects": _STREAMS,
    "--tee": _STREAMS,
    "--local-ranks-filter": Takes(r"\d+(,\d+)*", "give local ranks, such as 0,1"),
    "--log-line-prefix-template": _TEXT,
    "--duplicate-stdout-filters": _TEXT,
    "--duplicate-stderr-filters": _TEXT,
    "--start-method": Takes("spawn|fork|forkserver", "remove it, because each process is a new Python"),
    "--signals-to-handle": Takes(
        f"{_SIGNAL}(,{_SIGNAL})*", "send SIGTERM, which reaches the script; --grace is its time to save"
    ),
    "--logs-specs": Takes("default", "use --log-dir, --redirects and --tee"),
    "--event-log-handler": Takes("null", "set the variable LOGLEVEL=INFO to see the agent's events"),
    "--numa-binding": Takes(_NOTHING, "start launch under numactl instead"),
    "--virtual-local-rank": Takes(_NOTHING, "let your script choose its GPU by the variable LOCAL_RANK"),
    "--print-completion": Takes(_NOTHING, "give it to torchrun itself"),
    **dict.fromkeys(SWITCHES, Takes("", "it takes no value")),
}
"""all flags of torchrun but ``--module``, which ``launch`` has too"""
SHORT_FLAGS = {"-r": "--redirects", "-t": "--tee"}
OFF_IF_EMPTY = ("--rdzv-endpoint", "--rdzv-conf", "--local-ranks-filter")


def take_flags(
    argv: Sequence[str], own_options: Collection[str], own_switches: Collection[str]
) -> tuple[dict[str, str], list[str]]:
    """Return torchrun's flags before the script, by their full names, and all other words.

    ``own_options``: those of ``launch``. ``own_switches``: those of them that take no value.
    """
    flags: dict[str, str] = {}
    others: list[str] = []
    words, is_module = list(argv), False
    while words and words[0].startswith("-") and words[0] != "--":
        name, has_value, value = with_hyphens(words[0]).partition("=")
        if name[:2] in SHORT_FLAGS and len(name) > 2:  # as in -r3
            name, has_value, value = name[:2], "=", name[2:]
        flag = None if name in own_options else _full_name(name)
        if name in ("-m", "--module"):
            if has_value or not words[1:] or not words[1].startswith("-"):
                break
            is_module = True  # for torchrun, this is a switch, which other flags may follow
            del words[0]
        elif flag:
            del words[0]
            is_switch = flag in (*SWITCHES, "--virtual-local-rank")
            if not (has_value or is_switch) and words and not words[0].startswith("--"):
                value = words.pop(0)
            flags[flag] = value
        else:
            count = 1 if has_value or name in own_switches else 2
            others += words[:count]
            del words[:count]
    if is_module:
        words = ["-m", *(words[1:] if words[:1] == ["--"] else words)]
    return _checked(flags), [*others, *words]


def flags_of_variables() -> dict[str, str]:
    """Return the flags that variables such as ``PET_NNODES`` give to torchrun. Kubeflow sets them."""
    flags = {}
    for flag in FLAGS:
        value = os.environ.get(f"PET_{flag[2:].upper().replace('-', '_')}")
        if value and flag not in SWITCHES:
            flags[flag] = value
        elif value and value != "0":
            flags[flag] = ""
    return _checked(flags)


def _full_name(name: str) -> str | None:
    """torchrun also takes the beginning of a flag, such as ``--nproc``, if no other flag begins like that."""
    matches = [flag for flag in FLAGS if flag.startswith(name)]
    return matches[0] if len(matches) == 1 else SHORT_FLAGS.get(name)


def _checked(flags: dict[str, str]) -> dict[str, str]:
    flags = {flag: value for flag, value in flags.items() if value or flag not in OFF_IF_EMPTY}
    for flag, value in flags.items():
        if not re.fullmatch(FLAGS[flag].pattern, value):
            given = f"{flag} '{value}'" if value else flag
            raise UserError(f"launch cannot take torchrun's {given}: {FLAGS[flag].advice}")
    return flags
