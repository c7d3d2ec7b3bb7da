"""Puts what a script has written on another machine into the user's project, and destroys nothing there."""

import time
from pathlib import PurePosixPath

from manyhands.scripts.job.project import Entry, Listing
from manyhands.scripts.ssh.channel import KeeperMessage
from manyhands.scripts.ssh.mirror import Original, ProjectOffer
from manyhands.scripts.ssh.transfer import FileReceiver


class ResultReceiver:
    """A result replaces only the file from which it stems. If the user has another of its name, both are kept."""

    def __init__(self, original: Original, offer: ProjectOffer) -> None:
        self._original, self._offer = original, offer
        self.bases: Listing = {}
        """what the mirror had received under the names of its results"""
        self._receiver = FileReceiver(original.root)
        self._arriving: Listing = {}
        self._fetched: Listing = {}
        self._places: dict[str, PurePosixPath] = {}
        self.set_aside: list[str] = []
        """the new names of the results that could not take their own"""

    def take(self, message: KeeperMessage) -> None:
        """Raises OSError."""
        if message.kind == "entry":
            name, entry = message.content[0], Entry(*message.content[1])
            self._places[name], self._arriving = self._place_for(name, entry), {name: entry}
            message = message._replace(content=[str(self._places[name]), entry])
        self._receiver.take(message)
        if message.kind == "whole":
            self._fetched |= self._arriving

    def close(self) -> None:
        self._receiver.close()
        self._original.note_fetched(self._fetched)

    def _place_for(self, name: str, entry: Entry) -> PurePosixPath:
        path = PurePosixPath(name)
        place = self._places.get(str(path.parent), path.parent) / path.name
        present = Entry.of(self._original.root / place)
        if not present or self._may_replace(name, entry, self._offer.entries.get(name, present)):
            return place
        place = place.with_name(f"{place.name}.fetched-{time.strftime('%Y%m%d-%H%M%S')}")
        self.set_aside.append(str(place))
        return place

    def _may_replace(self, name: str, entry: Entry, present: Entry) -> bool:
        if present.is_folder or entry.is_folder:
            return present.is_folder and entry.is_folder
        is_emptied = entry.is_file and entry.size == 0 < present.size  # as by a power cut
        if is_emptied or name.endswith(".py"):
            return False
        if present.target and entry.target:  # such as one to the newest checkpoint
            return True
        is_earlier_result = present.matches(self._offer.fetched.get(name)) and present.modified <= entry.modified
        return is_earlier_result or present.matches(self.bases.get(name))
