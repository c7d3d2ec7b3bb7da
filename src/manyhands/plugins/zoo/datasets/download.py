"""Download a file from one of several servers. A download continues where an earlier one has stopped."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from math import ceil
from pathlib import Path
from time import monotonic, sleep
from urllib.parse import urlsplit

import requests
from urllib3.exceptions import ProtocolError, ReadTimeoutError

from manyhands.plugins.zoo.datasets.catalogue import Source
from manyhands.plugins.zoo.datasets.checksums import fault
from manyhands.utils.system import terminal

TIMEOUT = 20
"""seconds to wait for the next byte before trying another address"""
_WINDOW = 10
"""seconds over which a server's rate is measured"""
_PATIENCE = 300
"""a server is slow if it needs more seconds than this for the rest of a file"""
_PAUSES, _LONGEST_PAUSE = (1, 2, 4, 8), 120
"""seconds before each further request to a server that is busy, and the most that its ``Retry-After`` may ask for"""
_BUSY = (408, 425, 429, 500, 502, 503, 504)
_CHUNK = 4096


class DownloadError(Exception):
    """The file did not arrive. The message says why, in a few words."""


class _Busy(DownloadError):
    """A failure that may pass. ``pause``: the seconds that the server has asked for."""

    def __init__(self, reason: str, pause: float) -> None:
        super().__init__(reason)
        self.pause = pause


class _TooSlow(Exception):
    def __init__(self, seconds_left: float) -> None:
        self.seconds_left = seconds_left


def downloads(sources: Sequence[Source], folder: Path) -> Iterator[Path]:
    """Yield a file with the right checksum in `folder`; ask again to get that of another source.

    Each server is asked once. Then the busy ones are asked again, with growing pauses, and only then a slow one is
    accepted. Raises DownloadError when no source is left, and OSError.
    """
    reasons: dict[Source, str] = {}
    untried = sorted(sources, key=lambda source: -_size(folder / source.file.name))
    busy: dict[Source, float] = {}
    """when each may be asked again"""
    slow: dict[Source, float] = {}
    """the seconds that each would need"""
    retries = Counter[Source]()
    while untried or busy or slow:
        may_give_up = True
        if untried:
            source = untried.pop(0)
        elif busy:
            source = min(busy, key=busy.__getitem__)
            if (pause := busy.pop(source) - monotonic()) > 0:
                terminal.tell(f"{reasons[source]}: trying again in {ceil(pause)} s")
                sleep(pause)
        else:
            source, may_give_up = min(slow, key=slow.__getitem__), False
            del slow[source]
        host, path = urlsplit(source.url).hostname, folder / source.file.name
        try:
            _download(source, path, may_give_up=may_give_up and bool(untried or busy or slow))
        except _TooSlow as error:
            slow[source] = error.seconds_left
            terminal.tell(f"{host} would need {error.seconds_left / 60:.0f} more minutes: looking for a faster server")
        except DownloadError as error:
            reasons[source] = f"{host}: {error}"
            if isinstance(error, _Busy) and retries[source] < len(_PAUSES) and error.pause <= _LONGEST_PAUSE:
                busy[source] = monotonic() + max(error.pause, _PAUSES[retries[source]])
                retries[source] += 1
        else:
            yield path
            reasons[source] = f"{host}: the file has another content"
    raise DownloadError("; ".join(reasons.values()))


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def _download(source: Source, path: Path, *, may_give_up: bool) -> None:
    """Complete the file at `path`. Connect again for as long as that brings more of it."""
    is_continued = _size(path) > 0
    pace = _Pace() if may_give_up else None
    while (before := _size(path)) < source.file.size:
        failure: DownloadError = _Busy("the file is incomplete", pause=0)
        try:
            _receive(source, path, pace)
        except OSError as error:
            if error.errno and not isinstance(error, requests.RequestException):
                raise  # from the disk
            failure = _failure(error)
        except ValueError:  # from urllib3
            failure = DownloadError("the address of the proxy or of a redirection is invalid")
        if _size(path) <= before:
            raise failure
    if fault(path, source.file):
        path.unlink()
        if not is_continued:
            raise DownloadError("the file has another checksum")
        _download(source, path, may_give_up=may_give_up)  # the earlier part may have been the wrong one


def _receive(source: Source, path: Path, pace: "_Pace | None") -> None:
    """Add what one connection brings to the file."""
    size, received = source.file.size, _size(path)
    headers = {"Accept-Encoding": "identity"}
    if received:
        headers["Range"] = f"bytes={received}-"
    with requests.get(source.url, headers=headers, stream=True, timeout=TIMEOUT) as response:
        response.raise_for_status()
        if response.headers.get("Content-Type", "").startswith("text/html"):
            raise DownloadError("a web page came instead, perhaps from a proxy or a network's login")
        if response.status_code != HTTPStatus.PARTIAL_CONTENT:
            received = 0
        path.touch()
        with path.open("r+b") as output, terminal.bar(source.file.name, size, "B") as bar:
            output.seek(received)
            for chunk in response.iter_content(_CHUNK):
                received += output.write(chunk)
                bar.move(min(received, size))
                if received > size:
                    break
                if pace:
                    pace.check(len(chunk), size - received)


class _Pace:
    """Measures the rate of a server, window by window, across all connections to it."""

    def __init__(self) -> None:
        self._start, self._received = monotonic(), 0

    def check(self, new_bytes: int, bytes_left: int) -> None:
        """Raise _TooSlow if the rest would take too long at the rate of the last window."""
        now = monotonic()
        self._received += new_bytes
        if now - self._start < _WINDOW:
            return
        rate = self._received / (now - self._start)
        if bytes_left > rate * _PATIENCE:
            raise _TooSlow(bytes_left / rate)
        self._start, self._received = now, 0


def _failure(error: OSError) -> DownloadError:
    """Tell a failure that may pass from one that needs the user, such as a missing network."""
    errors = requests.exceptions
    match error:
        case errors.HTTPError(response=response) if response is not None and response.status_code in _BUSY:
            return _Busy(_reason(error), _seconds_until(response.headers.get("Retry-After", "").strip()))
        case errors.ChunkedEncodingError() | errors.ConnectionError(args=[ProtocolError(), *_]):
            return _Busy("the connection broke", pause=0)
        case errors.ReadTimeout() | errors.ConnectionError(args=[ReadTimeoutError(), *_]):
            return _Busy(_reason(error), pause=0)
    return DownloadError(_reason(error))


def _seconds_until(retry_after: str) -> float:
    """Read a number of seconds or a date; 0 if it is neither."""
    if retry_after.isdecimal():
        return float(retry_after)
    with suppress(ValueError, OverflowError):
        date = parsedate_to_datetime(retry_after)
        return (date.replace(tzinfo=date.tzinfo or UTC) - datetime.now(UTC)).total_seconds()
    return 0


def _reason(error: OSError) -> str:
    """Why a request failed, in a few words."""
    errors, text = requests.exceptions, str(error).lower()
    match error:
        case errors.ProxyError() | errors.InvalidURL() | errors.InvalidSchema():
            return "no connection through the proxy"
        case errors.SSLError() if "expired" in text:
            return "its certificate has expired"
        case errors.SSLError() if "certificate" in text:
            return "its certificate cannot be verified"
        case errors.SSLError():
            return "the TLS connection failed"
        case errors.Timeout():
            return "no answer"
        case errors.ConnectionError(args=[ReadTimeoutError(), *_]):  # what requests raises within a file
            return "the server stopped sending"
        case errors.ConnectionError():
            return "no connection"
        case errors.HTTPError(response=response) if response is not None:
            if response.status_code == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
                return "the proxy needs a password"
            return f"HTTP status {response.status_code}"
        case OSError() if "certificate bundle" in text:
            return "the certificate file in REQUESTS_CA_BUNDLE or CURL_CA_BUNDLE is missing"
    return type(error).__name__
