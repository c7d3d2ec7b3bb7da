"""Adds the privacy that earlier runs have spent to that of a run. Each ``record`` is a ``run.json``."""

import json
from collections.abc import Sequence

from manyhands.runs.format import EarlierRunRecord
from manyhands.trainer.options.cluster import Sites
from manyhands.updates.privacy import PRIVACIES, DifferentialPrivacy, NoisyRounds, epsilon_of_rounds
from manyhands.utils.config.json_files import Json
from manyhands.utils.observations import short_digest


def with_earlier_rounds(record: Json, phases: Sequence[tuple[float, int]]) -> Json:
    """Return the facts of a run, with an ε that includes the earlier runs on the same clients.

    ``phases``: the sampling rates of the run itself, each with its number of rounds.
    """
    facts: Json = record["facts"]
    runs = [run["noisy_rounds"] for run in record.get("earlier_runs", ()) if _is_counted(run, record)]
    counted = [NoisyRounds(run["noise"], run["rate"], run["rounds"]) for run in runs]
    if not (counted and (privacy := client_privacy(record))):
        return facts
    own = [NoisyRounds(privacy.noise, rate, rounds) for rate, rounds in phases]
    epsilon = epsilon_of_rounds([*counted, *own], privacy.delta)
    return facts | {"epsilon": epsilon, "earlier_rounds": sum(earlier.rounds for earlier in counted)}


def uncounted_runs_warnings(record: Json) -> list[str]:
    """Return a warning if a run has privacy, and its ε lacks some of the training that has made its weights."""
    has_privacy = record["specification"]["strategy"].get("privacy", "none") != "none"
    uncounted = [run["path"] for run in record.get("earlier_runs", ()) if not _is_counted(run, record)]
    if not (has_privacy and uncounted):
        return []
    return [
        f"--pretrained: ε does not include the training of {', '.join(uncounted)}; if that has used data of these "
        "clients, the model has less privacy than ε says"
    ]


def _is_counted(run: EarlierRunRecord, record: Json) -> bool:
    return "noisy_rounds" in run and run.get("clients") == clients_of(record) and _has_plain_dp(record)


def _has_plain_dp(record: Json) -> bool:
    name, _, _ = record["specification"]["strategy"].get("privacy", "").partition(":")
    return bool(name == DifferentialPrivacy.name)


def client_privacy(record: Json) -> DifferentialPrivacy | None:
    """Return the options of a run that states an ε for the built-in privacy of clients."""
    if not (_has_plain_dp(record) and "epsilon" in record.get("facts", {})):
        return None
    privacy = PRIVACIES.parse(record["specification"]["strategy"]["privacy"])
    assert isinstance(privacy, DifferentialPrivacy)
    return privacy


def clients_of(record: Json) -> str:
    """Return a digest of the data and their split among the clients; empty if the run does not know them."""
    options = record["specification"]
    if options["cluster"]["name"] == Sites.name or not record.get("source", {}).get("data"):
        return ""
    parts = [record["source"]["data"], options["workers"], options["partition"], options["seed"]]
    return short_digest(json.dumps(parts))
