"""Fill a data folder from the user's copies or from the network. Each file arrives whole, or not at all."""

import errno
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from manyhands.plugins.zoo.datasets.catalogue import Card, File
from manyhands.plugins.zoo.datasets.checksums import fault, fault_in
from manyhands.plugins.zoo.datasets.copies import Copy, FoundCopies, search
from manyhands.plugins.zoo.datasets.formats import write_idx
from manyhands.utils.errors import BusyError, UserError
from manyhands.utils.files.files import replacing
from manyhands.utils.files.locks import is_claim, locked
from manyhands.utils.processes import shell
from manyhands.utils.terminal import terminal


def fetch_command(name: str, data_dir: Path | None) -> str:
    """The command that fetches a dataset into the user's folder."""
    words = ["manyhands", "data", "fetch", name]
    if data_dir is None:
        return shell.join(words)
    if str(data_dir).startswith("-"):
        data_dir = data_dir.absolute()
    return shell.join([*words, "--data-dir", str(data_dir)])


def faulty_files(card: Card, folder: Path) -> list[File]:
    """The files of the card that are missing or damaged in `folder`."""
    return [file for file in card.files if fault_in(folder, card, file)]


def fetch_files(card: Card, folder: Path, nearby: FoundCopies | None = None) -> None:
    """Replace every file of the card that is missing or damaged in `folder`: with a copy from `nearby`, or a download.

    An unfinished download stays in a hidden folder for the next time. Raises UserError if no address serves a file or
    the folder is not writeable.
    """
    from manyhands.plugins.zoo.datasets.download import DownloadError  # slow to import, and rarely needed

    nearby = nearby or FoundCopies(card)
    try:
        with _workspace(folder / f".fetch-{card.name}") as workspace:
            for file in faulty_files(card, folder):
                if copy := nearby.copies.get(file):
                    _store(card, file, copy, folder, workspace)
                    terminal.tell(f"{card.name}: took {file.name} from {copy.path}")
            if wanted := faulty_files(card, folder):
                _download(card, wanted, folder, workspace)
    except DownloadError as error:
        raise UserError(_failure(card, folder, str(error), nearby.rejected)) from None
    except OSError as error:
        reason = error.strerror or error
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            reason = f"the disk is full: {reason}"
        raise UserError(
            f"cannot write {card.name} to {folder} ({reason}): choose another folder with --data-dir"
        ) from None


@contextmanager
def _workspace(folder: Path) -> Iterator[Path]:
    """Own the folder of unfinished files, and delete it after a success. All ranks of a job may come here at once."""
    try:
        with ExitStack() as stack:
            if not _try_to_own(folder, stack):
                terminal.tell(f"waiting for another process that downloads to {folder.parent}")
                while not _try_to_own(folder, stack):
                    time.sleep(0.2)
            yield folder
            for path in folder.iterdir():
                if not is_claim(path.name):
                    path.unlink(missing_ok=True)
    finally:
        with suppress(OSError):
            folder.rmdir()


def _try_to_own(folder: Path, stack: ExitStack) -> bool:
    try:
        stack.enter_context(locked(folder))
    except BusyError:
        return False
    return True


def _download(card: Card, wanted: Sequence[File], folder: Path, workspace: Path) -> None:
    from manyhands.plugins.zoo.datasets.download import downloads

    if card.archive is None:
        for file in wanted:
            path = next(downloads(card.sources(file), workspace))
            with _placing(folder / file.path, workspace) as scratch:
                path.replace(scratch)
        return
    searches = (search(card, [archive]) for archive in downloads(card.sources(card.archive), workspace))
    unpacked = next(result for result in searches if result.is_complete)
    for file in wanted:
        _store(card, file, unpacked.copies[file], folder, workspace)


def _store(card: Card, file: File, copy: Copy, folder: Path, workspace: Path) -> None:
    with _placing(folder / file.path, workspace) as scratch:
        if card.format != "idx":
            scratch.write_bytes(copy.array.data)
        elif fault(copy.path, file):
            write_idx(scratch, copy.array, level=1)
        else:
            shutil.copyfile(copy.path, scratch)


@contextmanager
def _placing(path: Path, workspace: Path) -> Iterator[Path]:
    with replacing(path, workspace / "next") as scratch:
        yield scratch
        path.parent.mkdir(exist_ok=True)


def _failure(card: Card, folder: Path, reasons: str, rejected: Sequence[Path]) -> str:
    """The message after a failed download: its causes, and the ways to get the dataset."""
    if card.archive:
        by_hand = " or ".join(source.url for source in card.sources(card.archive)[:2])
    else:
        by_hand = ", ".join(card.sources(file)[0].url for file in faulty_files(card, folder))
    destination = folder
    if card.format == "text":
        destination = (folder / card.files[0].path).parent
    message = (
        f"{folder} has no complete {card.name}, and the download failed ({reasons}): {_remedy(reasons)}, "
        f"or save {by_hand} in {destination}; then run `{fetch_command(card.name, folder)}`"
    )
    if rejected:
        return f"{message}. {rejected[0]} is damaged, has an unsupported format, or is not the published {card.name}"
    return message


def _remedy(reasons: str) -> str:
    if "certificate" in reasons:
        return "check your clock and the certificates in REQUESTS_CA_BUNDLE"
    if "proxy" in reasons:
        return "check your network's login and HTTPS_PROXY"
    if "no connection" in reasons:
        return "connect to the network"
    return "wait a while"
