"""The strategies with which an unchanged DDP script can train."""

from dataclasses import replace

from manyhands.scripts.distribute.start import checks
from manyhands.strategies import Strategy
from manyhands.strategies.auto import AUTO, AutoStrategy
from manyhands.strategies.helpers.capabilities import capabilities_of
from manyhands.updates.codes.eden import Eden
from manyhands.updates.compression import Uncompressed
from manyhands.utils.errors import UserError


def read_ddp_strategy(given: Strategy | str) -> Strategy:
    """Return a strategy that is given as an object or a text. Raises UserError unless it keeps DDP's contract."""
    strategy = checks.read_strategy(given)
    if str(strategy) in (AUTO, "all-reduce") or capabilities_of(strategy).has_shared_weights:
        return strategy
    if type(strategy.compression) is Eden and str(replace(strategy, compression=Uncompressed())) == "all-reduce":
        return strategy
    raise UserError(
        f"an unchanged DDP script cannot train with {strategy}: use auto, streaming-sgd or all-reduce, whose only "
        "option here is compression=eden:BITS, or let the script call manyhands.distribute"
    )


def choose_ddp_strategy(of_script: Strategy | str, of_launch: Strategy | str) -> Strategy:
    """The script's own choice counts, unless it is ``"auto"``."""
    strategy = read_ddp_strategy(of_script)
    return read_ddp_strategy(of_launch) if isinstance(strategy, AutoStrategy) else strategy
