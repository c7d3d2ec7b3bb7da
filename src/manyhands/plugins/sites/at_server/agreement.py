"""How the server gets the schema of the sites' tables, before the first round."""

from collections.abc import Mapping
from contextlib import suppress
from functools import cache, partial

from manyhands.plugins.sites.at_server.hub import Hub, Member
from manyhands.plugins.tabular.summary import TableSummary, merge
from manyhands.tasks.registry import outline_task
from manyhands.tasks.samples.schema import Schema
from manyhands.utils.config.json_files import converted
from manyhands.utils.errors import UserError


def agree(hub: Hub, quorum: int, task: str) -> Schema:
    """Wait for the summaries of so many sites, and merge them.

    A site that alone does not fit is sent away, and can return. Raises UserError if it is not clear who is wrong.
    """
    own = cache(partial(_own_schema, task))
    while True:
        hub.wait(lambda: len(hub.offers) >= quorum)
        summaries: dict[Member, TableSummary] = {}
        for member, offer in hub.offers.items():
            if offer["summary"] is None and (schema := own()) and offer["schema"] in ("", schema.digest):
                return schema  # it has the server's table, as with --part
            try:
                summaries[member] = _checked(offer["summary"])
            except UserError as error:
                hub.decline(member, str(error))
        if len(summaries) < quorum:
            continue
        try:
            return _merged(summaries)
        except UserError as error:
            if not (odd := _odd_one(summaries)):
                raise
            hub.decline(odd, str(error))


def _own_schema(task: str) -> Schema | None:
    """The schema of the server's table, if it has one."""
    with suppress(UserError):
        return outline_task(task).schema
    return None


def _checked(content: object) -> TableSummary:
    if content is None:
        raise UserError(
            "it sends no statistics, because it has a schema or a task of its own: give the server's task the same "
            "schema=FILE, or join with --task FILE.csv/MODEL"
        )
    summary: TableSummary = converted(TableSummary, content, "its summary")
    return summary


def _merged(summaries: Mapping[Member, TableSummary]) -> Schema:
    return merge({member.name: summary for member, summary in summaries.items()})


def _odd_one(summaries: Mapping[Member, TableSummary]) -> Member | None:
    """The only site without which at least two others agree."""
    found = []
    for member in summaries if len(summaries) > 2 else ():
        with suppress(UserError):
            _merged({other: summary for other, summary in summaries.items() if other is not member})
            found.append(member)
    return found[0] if len(found) == 1 else None
