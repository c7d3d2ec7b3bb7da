"""Download a file from one of several servers. A download continues where an earlier one has stopped."""

from collections.abc import Iterator, Sequence
from http import HTTPStatus
from pathlib import Path
from time import monotonic
from urllib.parse import urlsplit

import requests
from urllib3.exceptions import ReadTimeoutError

from manyhands.plugins.zoo.datasets.catalogue import Source
from manyhands.plugins.zoo.datasets.checksums import fault
from manyhands.utils.system import terminal

TIMEOUT = 20
"""seconds to wait for the next byte before trying another address"""
_WINDOW = 10
"""seconds over which a server's rate is measured"""
_PATIENCE = 300
"""a server is slow if it needs more seconds than this for the rest of a file"""
_CHUNK = 4096


class DownloadError(Exception):
    """The file did not arrive. The message says why, in a few words."""


class _TooSlow(Exception):
    def __init__(self, seconds_left: float) -> None:
        self.seconds_left = seconds_left


def downloads(sources: Sequence[Source], folder: Path) -> Iterator[Path]:
    """Yield a file with the right checksum in `folder`; ask again to get that of another source.

    Slow servers are put off until all others have failed. Raises DownloadError when no source is left, and OSError.
    """
    reasons = []
    slow: dict[Source, float] = {}
    untried = sorted(sources, key=lambda source: -_size(folder / source.file.name))
    while untried or slow:
        if untried:
            source = untried.pop(0)
            may_give_up = bool(untried or slow)
        else:
            source = min(slow, key=slow.__getitem__)
            del slow[source]
            may_give_up = False
        host, path = urlsplit(source.url).hostname, folder / source.file.name
        try:
            _download(source, path, may_give_up=may_give_up)
        except _TooSlow as error:
            slow[source] = error.seconds_left
            terminal.tell(f"{host} would need {error.seconds_left / 60:.0f} more minutes: looking for a faster server")
        except DownloadError as error:
            reasons.append(f"{host}: {error}")
        else:
            yield path
            reasons.append(f"{host}: the file has another content")
    raise DownloadError("; ".join(reasons))


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def _download(source: Source, path: Path, *, may_give_up: bool) -> None:
    """Complete the file at `path`. Connect again for as long as that brings more of it."""
    is_continued = _size(path) > 0
    pace = _Pace() if may_give_up else None
    while (before := _size(path)) < source.file.size:
        reason = "the file is incomplete"
        try:
            _receive(source, path, pace)
        except OSError as error:
            if error.errno and not isinstance(error, requests.RequestException):
                raise  # from the disk
            reason = _reason(error)
        except ValueError:  # from urllib3
            reason = "the address of the proxy or of a redirection is invalid"
        if _size(path) <= before:
            raise DownloadError(reason)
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
        case errors.ChunkedEncodingError():
            return "the connection broke"
        case errors.HTTPError(response=response) if response is not None:
            if response.status_code == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
                return "the proxy needs a password"
            return f"HTTP status {response.status_code}"
        case OSError() if "certificate bundle" in text:
            return "the certificate file in REQUESTS_CA_BUNDLE or CURL_CA_BUNDLE is missing"
    return type(error).__name__
