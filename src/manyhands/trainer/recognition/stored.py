"""A run in its folder, with the fingerprints by which it is known."""

from collections.abc import Collection
from contextlib import suppress
from functools import cached_property

from manyhands.runs.folder import RECOGNISED, RunFolder
from manyhands.runs.format import RecognisedRecord
from manyhands.trainer.recognition import files, options
from manyhands.trainer.recognition.fingerprint import Fingerprint
from manyhands.trainer.recognition.own_parts import own_values
from manyhands.utils.config.json_files import Json, read_json
from manyhands.utils.errors import RunError, UserError


class StoredRun:
    """The first fingerprint is in ``run.json``, which stays as it is.

    A second file has those of new names, and of code that you have declared unchanged.
    """

    def __init__(self, folder: RunFolder, record: Json | None = None) -> None:
        self.folder, self.record = folder, record or folder.read_run()

    @cached_property
    def _later(self) -> list[Json]:
        with suppress(UserError):  # without that file, the run is recognised by its first fingerprint
            return list(read_json(self.folder.path / RECOGNISED, RecognisedRecord)["fingerprints"])
        return []

    @property
    def fingerprints(self) -> list[Json]:
        """The oldest first. That of an early release counts only as long as there is no other."""
        if not (first := self.record.get("source")):
            raise UserError(self.folder.path / "run.json", " is damaged", advice=": its 'source' must be there")
        return self._later if self._later and first["division"] is None else [first, *self._later]

    def options_for(self, today: Fingerprint, names_in_use: Collection[str] = ()) -> Json:
        """Return the run's specification, with the values of ``today`` for all that changes no training."""
        run = today.specification
        stored = options.with_same_resources(self.record["specification"], today.options)
        inherited = {getattr(base, "name", "") for part in own_values(run) for base in type(part).__mro__[1:]}
        for known in self.fingerprints:
            stored = options.with_new_names(stored, known["names"], today.source["names"], {*names_in_use, *inherited})
        return options.without_idle_options(stored, self.record, run, today.options)

    def old_names(self, today: Fingerprint) -> dict[str, str]:
        """Return the names of the run's task and classes that differ from today's, unless it is known by those too."""
        known, now = [one["names"] for one in self.fingerprints], today.source["names"]
        return {} if now in known else {kind: name for kind, name in known[-1].items() if now.get(kind, name) != name}

    def accept(self, today: Fingerprint, *, is_declared: bool) -> None:
        """Let the run be known by today's fingerprint too, if it ``is_declared`` unchanged, or has new names.

        The folder may be read-only.
        """
        if not (is_declared or self.old_names(today)):
            return
        with suppress(UserError, RunError):
            if not self._later and (damaged := self.folder.path / RECOGNISED).exists():
                self.folder.set_aside(damaged)
            self._later.append(today.source)
            self.folder.write_json(RECOGNISED, {"fingerprints": self._later})
            if is_declared:
                files.accept(self.folder, today.expected_files())
