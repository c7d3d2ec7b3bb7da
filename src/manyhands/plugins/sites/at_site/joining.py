"""The way into a run for a site: `join`."""

from dataclasses import replace
from functools import partial
from pathlib import Path

from manyhands.plugins.sites.at_site.site import Site
from manyhands.plugins.sites.at_site.site_task import SiteTask
from manyhands.plugins.sites.options import SiteOptions
from manyhands.plugins.sites.transport import Connect, require_libraries
from manyhands.tasks.task import Task
from manyhands.utils.config.keywords import explaining_keywords
from manyhands.utils.pytorch.defaults import plain_modes
from manyhands.utils.pytorch.device import read_device


@explaining_keywords
def join(
    invitation: Path | str,
    *,
    task: Task | str,
    options: SiteOptions | None = None,
    host: str = "",
    port: int = 0,
    data_dir: Path | None = None,
) -> Path | None:
    """Connect to a server and train as a site. Returns the folder that contains the final model.

    If ``options.show`` is true, the function only prints what the server asks for, and returns None.

    ``task`` has the site's model and data. The data never leave the site. ``host`` and ``port`` replace those in the
    invitation. Raises UserError if the invitation is damaged or has expired, or if the task does not fit the run, and
    RunError if the server refuses the site or cannot be reached.
    """
    require_libraries("joining a run")
    from manyhands.plugins.sites import websocket
    from manyhands.plugins.sites.invitations import Address, Invitation, check_host

    ticket, options = Invitation.read(Path(invitation)), options or SiteOptions()
    address = Address(host=host or ticket.address["host"], port=port or ticket.address["port"])
    check_host(address["host"])
    options = replace(options, state=options.state or Path(invitation).with_name(f"{ticket.name}.site"))
    return take_part(ticket.name, partial(websocket.connect, ticket, address), task, options, data_dir)


@plain_modes()
def take_part(
    name: str, connect: Connect, task: Task | str, options: SiteOptions, data_dir: Path | None = None
) -> Path | None:
    """Take part in a run as the site of this name, over any transport. `join` describes the other arguments."""
    if options.device != "auto":
        read_device(options.device)
    site_task = SiteTask(name, task, part=options.part, data_dir=data_dir)
    return Site(name, site_task, options.state or Path(f"{name}.site"), options).run(connect)
