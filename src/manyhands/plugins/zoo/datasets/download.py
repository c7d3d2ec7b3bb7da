"""Download a file from one of several servers. A download continues where an earlier one has stopped."""

from collections.abc import Iterator, Sequence
from http import HTTPStatus
from pathlib import Path
from time import monotonic
from urllib.parse import urlsplit

import requests
from requests.adapters import HTTPAdapter
from urllib3 import Retry
from urllib3.exceptions import ProtocolError, ReadTimeoutError

from manyhands.plugins.zoo.datasets.catalogue import RemoteFile
from manyhands.plugins.zoo.datasets.checksums import fault
from manyhands.utils.terminal import terminal

TIMEOUT = 20
"""seconds to wait for the next byte before trying another address"""
_WINDOW = 10
"""seconds over which a server's rate is measured"""
_PATIENCE = 300
"""a server is slow if it needs more seconds than this for the rest of a file"""
_WHILE_BUSY = Retry(
    total=3,
    connect=0,
    read=False,
    other=0,
    status_forcelist=(408, 425, 429, 500, 502, 503, 504),
    backoff_factor=1,
    retry_after_max=20,
    raise_on_status=False,
)
"""a busy server is asked again after growing pauses, or after those of its ``Retry-After``"""
_CHUNK = 4096


class DownloadError(Exception):
    """The file did not arrive. The message says why, in a few words."""


class _TooSlow(Exception):
    def __init__(self, seconds_left: float) -> None:
        self.seconds_left = seconds_left


def downloads(sources: Sequence[RemoteFile], folder: Path) -> Iterator[Path]:
    """Yield a file with the right checksum in `folder`; ask again to get that of another source.

    A server that fails or is slow gets a second turn after all others, the slowest one last. Raises DownloadError when
    no source is left, and OSError.
    """
    reasons: dict[RemoteFile, str] = {}
    begun_first = sorted(sources, key=lambda source: -_size(folder / source.file.name))
    seconds_left = dict.fromkeys(begun_first, 0.0)
    for may_give_up in (len(sources) > 1, False):
        for source in sorted(seconds_left, key=seconds_left.__getitem__):
            host, path = urlsplit(source.url).hostname, folder / source.file.name
            try:
                _download(source, path, _Pace() if may_give_up else None)
            except _TooSlow as slow:
                seconds_left[source], minutes = slow.seconds_left, slow.seconds_left / 60
                terminal.tell(f"{host} would need {minutes:.0f} more minutes: looking for a faster server")
            except DownloadError as error:
                reasons[source] = f"{host}: {error}"
            else:
                yield path
                reasons[source] = f"{host}: the file has another content"
    raise DownloadError("; ".join(reasons.values()))


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


def _download(source: RemoteFile, path: Path, pace: "_Pace | None") -> None:
    """Complete the file at `path`. Connect again for as long as that brings more of it."""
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
        raise DownloadError("the file has another checksum")


def _receive(source: RemoteFile, path: Path, pace: "_Pace | None") -> None:
    """Add what one connection brings to the file."""
    size, received = source.file.size, _size(path)
    headers = {"Accept-Encoding": "identity"}
    if received:
        headers["Range"] = f"bytes={received}-"
    with (
        terminal.bar(source.file.name, size, "B") as bar,
        _session() as session,
        session.get(source.url, headers=headers, stream=True, timeout=TIMEOUT) as response,
    ):
        response.raise_for_status()
        if response.headers.get("Content-Type", "").startswith("text/html"):
            raise DownloadError("a web page came instead, perhaps from a proxy or a network's login")
        if response.status_code != HTTPStatus.PARTIAL_CONTENT:
            received = 0
        path.touch()
        with path.open("r+b") as output:
            output.seek(received)
            for chunk in response.iter_content(_CHUNK):
                received += output.write(chunk)
                bar.move(min(received, size))
                if received > size:
                    break
                if pace:
                    pace.check(len(chunk), size - received)


def _session() -> requests.Session:
    session = requests.Session()
    for scheme in ("http://", "https://"):
        session.mount(scheme, HTTPAdapter(max_retries=_WHILE_BUSY))
    return session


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
        case errors.ChunkedEncodingError() | errors.ConnectionError(args=[ProtocolError(), *_]):
            return "the connection broke"
        case errors.ConnectionError():
            return "no connection"
        case errors.HTTPError(response=response) if response is not None:
            if response.status_code == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
                return "the proxy needs a password"
            return f"HTTP status {response.status_code}"
        case OSError() if "certificate bundle" in text:
            return "the certificate file in REQUESTS_CA_BUNDLE or CURL_CA_BUNDLE is missing"
    return type(error).__name__
