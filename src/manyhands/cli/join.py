"""``manyhands join``: take part in a server's run, with data that stay here."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from manyhands.cli.parser.flags import FLAT, AsJson, DataDir, parse
from manyhands.plugins.sites.options import SiteOptions
from manyhands.utils.bounds import Port
from manyhands.utils.config.values import Value, family_of
from manyhands.utils.errors import UserError
from manyhands.utils.user_code.own_code import file_of
from manyhands.utils.user_code.own_files import load_class

DESCRIPTION = """Take part in a server's run as a site, with data that stay here.

The site connects outwards, shows what the server asks for and what it will send, and runs only code that is installed
here. It takes only one job. You can stop it at any time, and return with the same command. At the end, it prints the
folder with the model."""


@dataclass(frozen=True, kw_only=True)
class Join:
    """The options of ``manyhands join``."""

    first = "--task --show --min-sites --max-epsilon --device --wait"
    examples = (
        "manyhands join north.invite --task patients.csv/logistic --show",
        "manyhands join north.invite --task patients.csv/logistic --max-epsilon 3",
    )

    invitation: Path
    """file from manyhands invite"""
    task: str = ""
    """the model with this site's data, as FILE.csv/MODEL or FILE.py:NAME; or a built-in task, with --part"""
    site: SiteOptions = field(default_factory=SiteOptions, metadata=FLAT)
    code: tuple[str, ...] = ()
    """classes of your own that the run may use, such as its strategy, each as FILE.py:NAME"""
    host: str = ""
    """name or address of the server, if it is not the one in the invitation"""
    port: Port = 0
    """port of the server, if it is not the one in the invitation"""
    data_dir: DataDir = None
    json: AsJson = False
    quiet: bool = False
    """print only errors and where the model is"""


def run(argv: Sequence[str]) -> int:
    options = parse(Join, argv, "manyhands join", DESCRIPTION)
    if not options.task:
        raise UserError("name the model and the data of this site with --task, e.g. --task north.csv/logistic")

    import torch

    from manyhands.plugins.sites.at_site.joining import join as join_run

    for name in options.code:
        _install(name)
    torch.set_num_threads(options.site.threads)
    try:
        folder = join_run(
            options.invitation,
            task=options.task,
            options=options.site,
            host=options.host,
            port=options.port,
            data_dir=options.data_dir,
        )
    except KeyboardInterrupt:
        raise KeyboardInterrupt("return with the same command") from None
    if options.json:
        print(json.dumps({"folder": folder and str(folder)}))
    elif folder:
        print(folder)
    return 0


def _install(name: str) -> None:
    """Make a class known under its name, so that a job can use it."""
    if not file_of(name):
        raise UserError(f"--code takes FILE.py:NAME, not '{name}'")
    found = load_class(name, Value, "class")
    family_of(found).add(found)
