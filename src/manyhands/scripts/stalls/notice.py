"""Says where the ranks of a stalled job are, and who waits for whom."""

from collections import defaultdict
from collections.abc import Collection, Sequence
from itertools import groupby

from manyhands.scripts.job.addresses import name_some
from manyhands.scripts.stalls.state import RankState

MOST_GROUPS = 8
CONDITIONS = {
    "stopped": "a signal or a debugger has stopped its process {pid}",
    "ended": "its process has ended",
    "silent": "no answer, as in a long call that holds Python's GIL",
    "unreachable": "no answer from its host",
}
MAY_BE_HARMLESS = "This notice stops nothing. Ignore it during a long download, evaluation or save."
MAY_BE_NETWORK = "This notice stops nothing. Either the call is slow, or the network does not deliver."
OUT_OF_STEP = "All ranks must make the same collective calls: look for one in a branch, or for uneven batches."


def describe_stall(states: Sequence[RankState], seconds: float) -> list[str]:
    """Return the lines of the notice. Those about the ranks that hold the others up come first."""
    waiting = _waiting_ranks(states)
    unknown = set(range(max(state.world for state in states))) - {state.rank for state in states}
    awaited = ({state.rank for state in states} - waiting) | unknown
    who_waits, advice = _diagnose(states, waiting, awaited)
    lines = [": ".join(filter(None, [f"no progress for {seconds:.0f} s", who_waits]))]
    if unknown:
        lines.append(f"  {_name_ranks(unknown)}: no report")
    lines += _describe_groups(states, waiting)
    return [*lines, f"  {advice}"]


def _waiting_ranks(states: Sequence[RankState]) -> set[int]:
    """Return the ranks that wait for others.

    One in the script's own code may wait too, in ``work.wait()`` or for its GPU, if it is ahead of another. That is
    only a hint, because ranks that send to each other begin different numbers of operations.
    """
    if states[0].world == 1:
        return set()
    in_calls = {state.rank for state in states if state.may_wait}
    unclear = [state for state in states if state.condition == "runs" and state.waits == "unknown"]
    with_hints = in_calls | {state.rank for state in unclear if any(_is_ahead(state, other) for other in states)}
    return with_hints if len(with_hints) < len(states) else in_calls


def _is_ahead(state: RankState, other: RankState) -> bool:
    return any(count > other.operations.get(group, count) for group, count in state.operations.items())


def _diagnose(states: Sequence[RankState], waiting: set[int], awaited: set[int]) -> tuple[str, str]:
    """Return who waits for whom, and what the user can do."""
    if not waiting:
        return "no rank is known to wait for another" if len(awaited) > 1 else "", MAY_BE_HARMLESS
    is_certain = all(state.waits == "yes" for state in states if state.rank in waiting)
    verb = "waits" if len(waiting) == 1 else "wait"
    if not is_certain:
        verb = f"probably {verb}"
    if awaited:
        has_ended = any(state.condition == "ended" for state in states)
        advice = OUT_OF_STEP if has_ended else MAY_BE_HARMLESS
        return f"{_name_ranks(waiting)} {verb} for {_name_ranks(awaited)}", advice
    if len({_describe_place(state) for state in states}) == 1:
        return "all ranks are in the same call", MAY_BE_NETWORK
    return f"the ranks {verb} for each other", OUT_OF_STEP


def _describe_groups(states: Sequence[RankState], waiting: set[int]) -> list[str]:
    """Return a line for each group of ranks that are at the same place."""
    groups = defaultdict(list)
    for state in sorted(states, key=lambda state: state.rank):
        groups[state.rank in waiting, _describe_place(state)].append(state)
    lines = []
    for (_, place), members in sorted(groups.items(), key=lambda group: (group[0][0], len(group[1]))):
        hosts = name_some(list(dict.fromkeys(state.host for state in members)))
        lines.append(f"  {_name_ranks([state.rank for state in members])} on {hosts}: {place}")
    if len(lines) > MOST_GROUPS:
        lines[MOST_GROUPS - 2 : -1] = [f"  … and {len(lines) - MOST_GROUPS + 1} more places"]
    return lines


def _describe_place(state: RankState) -> str:
    """Say where a rank is. The last lines of one that does not answer are left out, since it has moved on from them."""
    step = f"after step {state.step:,}" if state.step else "before any step"
    if state.condition == "runs":
        return ", ".join(filter(None, [step, state.lines and f"at {state.lines}", state.activity]))
    return f"{CONDITIONS[state.condition].format(pid=state.pid)}; last seen {step}"


def _name_ranks(ranks: Collection[int]) -> str:
    """Return a text such as "ranks 0-2, 5"."""
    spans = []
    for _, pairs in groupby(enumerate(sorted(ranks)), key=lambda pair: pair[1] - pair[0]):
        span = [rank for _, rank in pairs]
        spans.append(f"{span[0]}-{span[-1]}" if len(span) > 1 else str(span[0]))
    return f"{'ranks' if len(ranks) > 1 else 'rank'} {', '.join(spans)}"
