"""The models of clients that have weights of their own, in the folder ``clients`` of a run.

A client's file has the tensors in which its ``state_dict`` differs from ``model.safetensors``.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict

from manyhands.runs.folder import RunFolder, disk_errors
from manyhands.runs.reading import OWN_MODELS
from manyhands.utils.config.json_files import Json, read_json
from manyhands.utils.errors import BusyError, UserError
from manyhands.utils.files.files import read_tensors

if TYPE_CHECKING:
    from torch import Tensor

CLIENT_MODELS = "clients"
INDEX = f"{CLIENT_MODELS}/index.json"


class ClientRecord(TypedDict):
    names: list[str]
    """of the datasets that it has, if the task has one for each client"""
    trained: bool


class IndexRecord(TypedDict):
    clients: list[ClientRecord]
    """by rank"""


def has_own_models(record: Json) -> bool:
    """Whether the clients in the run of this ``run.json`` have weights of their own."""
    if record.get("facts", {}).get("tested") == OWN_MODELS:
        return True
    return "earlier_rules" in record and record["specification"]["strategy"]["name"] == "fedbn"  # 0.1.0 did not say


def only_shared(folder: Path) -> str:
    """What a user of the model of such a run must know."""
    return f"{folder / 'model.safetensors'} is only the shared part of the clients' models"


def _file(rank: int | None) -> str:
    return f"{CLIENT_MODELS}/{'untrained' if rank is None else rank}.safetensors"


def write_client_models(
    folder: RunFolder,
    shared: "Mapping[str, Tensor]",
    states: "Iterable[tuple[int | None, Mapping[str, Tensor]]]",
    names: Sequence[list[str]],
) -> None:
    """``states``: whole ones, each with its rank. That with None is for all other clients, which have not trained."""
    from manyhands.runs.tensor_file import pieces  # with torch

    with disk_errors(folder.path):
        (folder.path / CLIENT_MODELS).mkdir(exist_ok=True)
    trained = set()
    for rank, state in states:
        own = {name: tensor for name, tensor in state.items() if not tensor.cpu().equal(shared[name])}
        folder.write_bytes(_file(rank), pieces(own))
        trained.add(rank)
    clients = [ClientRecord(names=own, trained=rank in trained) for rank, own in enumerate(names)]
    folder.write_json(INDEX, IndexRecord(clients=clients))


class ClientModels:
    """Reads them. Raises UserError if a file is missing or damaged."""

    def __init__(self, folder: RunFolder) -> None:
        self._path, self._shared = folder.path, folder.read_model()
        self._clients: list[ClientRecord] = read_json(folder.path / INDEX, IndexRecord)["clients"]
        self.names = [client["names"] for client in self._clients]

    def state(self, rank: int) -> "dict[str, Tensor]":
        """The whole ``state_dict`` of a client."""
        from safetensors import SafetensorError

        if rank >= len(self._clients):
            raise UserError(f"{self._path / INDEX} is damaged: it lacks client {rank}")
        path = self._path / _file(rank if self._clients[rank]["trained"] else None)
        try:
            return self._shared | read_tensors(path)
        except OSError, SafetensorError:
            raise UserError(f"{path} is missing or damaged: train the run again with --from {self._path}") from None


def rank_of(client: str | int, names: Sequence[Sequence[str]]) -> int:
    """The rank of the client with this name, or else with this number; raises UserError if there is none."""
    named = {name: rank for rank, own in enumerate(names) for name in own}
    ranks = {str(rank): rank for rank in range(len(names))} | named
    if str(client) not in ranks:
        known = f"{', '.join(named):.200}" if named else f"0 to {len(names) - 1}"
        raise UserError(f"the run has no client {client!r:.60}: its clients are {known}")
    return ranks[str(client)]


def forget_clients(folder: RunFolder) -> None:
    """Delete the checkpoints and the clients' models of a run that has finished or diverged. Its results stay."""
    paths = [*folder.checkpoints(), *folder.path.glob(CLIENT_MODELS)]
    if paths and (folder.is_finished() or folder.has_diverged()):
        with suppress(BusyError), folder.locked():  # another command that shares the study may be doing the same
            folder.remove(path for path in paths if path.exists())
