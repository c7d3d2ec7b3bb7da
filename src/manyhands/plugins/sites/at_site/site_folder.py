"""What a site keeps on its disk about one run: its states, a record of all that has left it, and the final model."""

import re
from collections.abc import Collection, Mapping
from pathlib import Path

from safetensors import SafetensorError, safe_open
from torch import Tensor

from manyhands.plugins.sites.messages import BadMessageError, Packet
from manyhands.runs.folder import RunFolder, disk_errors
from manyhands.runs.format import timestamp
from manyhands.runs.tensor_file import TensorFile, pieces
from manyhands.utils.errors import UserError
from manyhands.utils.files.files import when_closed

SENT = "sent.jsonl"


class SiteFolder:
    """A folder in that of the site, with the name that the server has given to the run."""

    def __init__(self, parent: Path, run: str) -> None:
        if not re.fullmatch(r"\d[0-9a-f-]{0,39}", run):
            raise BadMessageError(f"a run cannot be called {run!r:.40}")
        self.folder = RunFolder(parent / run)
        with disk_errors(self.path):
            self.path.mkdir(exist_ok=True)
            for left in self.path.glob(".*.tmp"):  # by a program that was killed
                left.unlink()

    @property
    def path(self) -> Path:
        return self.folder.path

    @property
    def has_model(self) -> bool:
        return (self.path / "model.safetensors").exists()

    def note_sent(self, packet: Packet) -> None:
        """Record a message before it leaves, with all but the values of its tensors."""
        self.folder.append_row(SENT, {"time": timestamp(), **packet.envelope()})

    def save(self, number: int, tensors: Mapping[str, Tensor]) -> None:
        self.folder.write_bytes(f"state-{number}.safetensors", pieces(tensors))

    def load(self, number: int) -> Mapping[str, Tensor]:
        """Raises UserError if the state is missing or damaged: without it, the run would silently go wrong."""
        file = self.path / f"state-{number}.safetensors"
        try:
            with safe_open(file, "numpy"):  # checks the header and the length
                pass
            return TensorFile(file)
        except OSError, SafetensorError:
            raise UserError(
                f"{file} is missing or damaged, but this site needs it to go on: restore it, or name the folder that "
                "has it with --state"
            ) from None

    def keep_only(self, numbers: Collection[int]) -> None:
        """Delete the other states."""
        kept = {f"state-{number}.safetensors" for number in numbers}
        with disk_errors(self.path):
            for file in list(self.path.glob("state-*.safetensors")):
                if file.name not in kept:
                    when_closed(Path.unlink, file)
