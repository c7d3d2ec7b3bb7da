"""The words for networks and slow workers, which are the same in every command and for every kind of cluster."""

from manyhands.trainer.options.networks import SHARED, is_shared, network_options
from manyhands.utils.errors import UserError

NETWORK = (
    "a name (1G, 10G, wan, 4g …), a bandwidth with or without a latency (300Mbit/s,1ms), one channel for all hosts "
    "(100Mbit/s,shared), or a file from calibrate"
)
"""the help of ``--network``"""


def rate_of(text: str, flag: str) -> str:
    """The rate of a network, for commands whose emulated hosts have links of their own, with no additional latency."""
    options = network_options(text, simulated=False)
    if is_shared(options["network"]):
        own_links = options["network"].removesuffix(SHARED)
        raise UserError(f"{flag} {text} is a shared channel, which this command cannot emulate: use {own_links}")
    if "delay" in options:
        raise UserError(f"{flag} {text} has a latency, which this command cannot emulate: use {options['network']}")
    return options["network"]
