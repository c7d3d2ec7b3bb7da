"""Download a dataset's files from their official addresses. Each file arrives complete and correct, or not at all."""

import hashlib
import shutil
import tarfile
import tempfile
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import urlsplit

from manyhands.plugins.zoo.datasets.catalogue import Card, File
from manyhands.utils.errors import UserError
from manyhands.utils.system.terminal import Bar, bar

TIMEOUT = 20
"""seconds to wait for the next byte before trying another address"""


def fault(path: Path, file: File) -> str | None:
    """What is wrong with the file at `path`, compared with the published one; None if nothing is."""
    try:
        size = path.stat().st_size
        if size != file.size:
            return f"has {size:,} bytes, not {file.size:,}"
        if file.md5 is not None:
            with path.open("rb") as opened:
                digest = hashlib.file_digest(opened, "md5").hexdigest()
            if digest != file.md5:
                return f"has the MD5 checksum {digest}, not {file.md5}"
    except FileNotFoundError:
        return "is missing"
    except OSError as error:
        return f"cannot be read ({error.strerror})"
    return None


def fetch_files(card: Card, folder: Path) -> None:
    """Download every file of the card that is missing or damaged in `folder`.

    Files arrive in a temporary folder and move to their place when their checksums are right, so an interrupted
    download leaves nothing behind. Raises UserError if no address serves a file or the folder is not writeable.
    """
    wanted = [file for file in card.files if fault(folder / file.path, file)]
    if not wanted:
        return
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder, prefix=".fetch-") as temporary:
            fresh = Path(temporary)
            if card.archive is None:
                for file in wanted:
                    _download(card, file, fresh, folder)
            else:
                archive = _download(card, card.archive, fresh, folder)
                _extract(archive, wanted, fresh)
            for file in wanted:
                (folder / file.path).parent.mkdir(exist_ok=True)
                (fresh / file.name).replace(folder / file.path)
    except OSError as error:
        reason = error.strerror or error
        raise UserError(
            f"cannot write {card.name} to {folder} ({reason}): choose another folder with --data-dir"
        ) from None


def _download(card: Card, file: File, destination: Path, folder: Path) -> Path:
    import pooch  # slow to import, and rarely needed

    pooch.get_logger().setLevel("WARNING")
    reasons = []
    for mirror in card.mirrors:
        try:
            with bar(file.name, None, "B") as shown:
                downloader = pooch.HTTPDownloader(progressbar=_Progress(shown), timeout=TIMEOUT)
                known = f"md5:{file.md5}"
                pooch.retrieve(mirror + file.name, known, file.name, path=destination, downloader=downloader)
        except Exception as error:
            reasons.append(f"{urlsplit(mirror).hostname}: {_reason(error)}")
        else:
            return destination / file.name
    other_way = f"; or write hf:{card.on_the_hub} instead of {card.name} in --task"
    raise UserError(
        f"{folder} has no complete {card.name}, and the download failed ({'; '.join(reasons)}): connect to the network "
        f"and run `manyhands data fetch {card.name}`, or use --data-dir or MANYHANDS_DATA to name a folder "
        f"that contains {card.files[0].path}{card.on_the_hub and other_way}"
    )


class _Progress:
    """Moves a bar through the interface of tqdm, as pooch expects it: pooch sets ``total`` and resets at the end."""

    total = 0
    """bytes"""

    def __init__(self, shown: Bar) -> None:
        self._bar, self._received = shown, 0

    def reset(self) -> None:
        self._received = 0

    def update(self, more: int) -> None:
        self._received += more
        self._bar.move(min(self._received, self.total), total=self.total)

    def close(self) -> None:
        pass


def _reason(error: Exception) -> str:
    """Why a download failed, in a few words; raises the error again if it is not about the network."""
    from requests import ConnectionError, HTTPError, RequestException, Timeout

    match error:
        case Timeout():
            return "no answer"
        case ConnectionError():
            return "no connection"
        case HTTPError(response=response) if response is not None:
            return f"HTTP status {response.status_code}"
        case RequestException():
            return type(error).__name__
        case ValueError():  # how pooch reports a wrong checksum
            return "the file has another checksum"
    raise error


def _extract(archive: Path, files: Iterable[File], destination: Path) -> None:
    with tarfile.open(archive) as tar:
        for file in files:
            member = tar.extractfile(file.path)
            assert member is not None, f"{file.path} is not a plain file in an archive with the right checksum"
            with member, (destination / file.name).open("wb") as output:
                shutil.copyfileobj(member, output)
