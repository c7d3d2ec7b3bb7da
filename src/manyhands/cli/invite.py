"""``manyhands invite``: write the invitations with which sites join a server."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from manyhands.cli.parser.flags import POSITIONAL, AsJson, parse
from manyhands.plugins.sites.transport import require_libraries
from manyhands.trainer.options.cluster import Sites
from manyhands.utils.bounds import Bounds
from manyhands.utils.errors import UserError

if TYPE_CHECKING:
    from manyhands.plugins.sites.invitations import Address, Keys

PORT = 8473
DESCRIPTION = """Write an invitation for each site, NAME.invite. Without names, list the sites that are invited.

An invitation has the key of its site, so hand it over like a password. Inviting a name again replaces its invitation.
Then start the server with manyhands train --cluster sites, and each site with manyhands join."""


@dataclass(frozen=True, kw_only=True)
class Invite:
    """The options of ``manyhands invite``."""

    examples = ("manyhands invite north south --host hub.example.org",)

    names: tuple[str, ...] = field(default=(), metadata=POSITIONAL)
    """the names of the sites"""
    host: str = ""
    """name or IP address at which the sites reach the server; default: that of the last invitation, or localhost"""
    port: Annotated[int, Bounds(least=1, most=65535)] | None = None
    """the server's port; default: that of the last invitation, or 8473"""
    days: Annotated[float, Bounds(above=0, most=3650)] = 30.0
    """number of days after which the invitations expire"""
    revoke: bool = False
    """end the invitations of these sites, also in a run that is under way"""
    keys: Path = Path(Sites.keys)
    """folder of the server's keys; keep it secret"""
    out: Path = Path()
    """folder for the invitations"""
    json: AsJson = False
    quiet: bool = False
    """print only errors and where the invitations are"""


def run(argv: Sequence[str]) -> int:
    options = parse(Invite, argv, "manyhands invite", DESCRIPTION)
    require_libraries("manyhands invite")
    from manyhands.plugins.sites.invitations import Keys

    keys, names = Keys(options.keys), list(dict.fromkeys(options.names))
    if options.revoke:
        lines = _revoke(keys, names)
    elif names:
        lines = _invite(keys, names, options)
    else:
        lines = [f"{name}: {_validity(keys, name)}" for name in keys.names()] or [f"{keys.path} has no invited site"]
    if options.json:
        sites = [{"name": name, "expires": keys.expires(name).isoformat()} for name in keys.names()]
        print(json.dumps({"keys": str(keys.path), "address": keys.address(), "sites": sites}))
    elif not (options.quiet and names):
        print("\n".join(lines))
    elif not options.revoke:
        print("\n".join(str(_file(name, options)) for name in names))
    return 0


def _invite(keys: "Keys", names: Sequence[str], options: Invite) -> list[str]:
    from manyhands.plugins.sites.invitations import check_name

    for name in names:
        check_name(name)
    last = keys.address() or {"host": "localhost", "port": PORT}
    address: Address = {"host": options.host or last["host"], "port": options.port or last["port"]}
    before, lines = keys.names(), []
    for name in names:
        file = _file(name, options)
        keys.invite(name, address, timedelta(options.days), file)
        replaced = "; the earlier one is not valid any more" if name in before else ""
        lines.append(f"{file}: for port {address['port']} of {address['host']}, {options.days:g} days{replaced}")
    return [*lines, "Give each site its file, and nobody else."]


def _file(name: str, options: Invite) -> Path:
    return options.out / f"{name}.invite"


def _revoke(keys: "Keys", names: Sequence[str]) -> list[str]:
    invited = keys.names()
    if not names or not set(names) <= set(invited):
        raise UserError(f"--revoke takes the names of invited sites; {keys.path} has {', '.join(invited) or 'none'}")
    for name in names:
        keys.revoke(name)
    return [f"the invitation of {name} is revoked" for name in names]


def _validity(keys: "Keys", name: str) -> str:
    end = keys.expires(name)
    return f"{'expired on' if end < datetime.now(UTC) else 'invited until'} {end:%Y-%m-%d at %H:%M} UTC"
