"""The proxy through which a site reaches its server. Its address may have a password, so no message quotes it."""

from dataclasses import dataclass, field
from urllib.request import getproxies, proxy_bypass

from websockets.exceptions import InvalidProxy
from websockets.proxy import parse_proxy

from manyhands.errors import UserError
from manyhands.system import packages

KINDS = ("wss", "socks", "https", "all")
"""the variables KIND_proxy, of which the first counts"""


@dataclass(frozen=True)
class Proxy:
    url: str = field(repr=False)
    variable: str

    def __str__(self) -> str:
        return f"the proxy in {self.variable}"


def proxy_for(host: str, port: int) -> Proxy | None:
    """That of the environment or the system, if any. Raises UserError if it cannot be used."""
    named = getproxies()
    kind = next((kind for kind in KINDS if named.get(kind)), None)
    if not kind or proxy_bypass(f"{host}:{port}"):
        return None
    url = named[kind].strip()
    url = url if "://" in url else f"http://{url}"  # as curl and pip read it
    if url.startswith("socks://") or (kind == "socks" and url.startswith("http://")):  # as desktops write it
        url = f"socks5h://{url.partition('://')[2]}"
    proxy = Proxy(url, f"{kind}_proxy")
    try:
        scheme = parse_proxy(url).scheme
    except (InvalidProxy, ValueError):
        raise UserError(
            f"{proxy} cannot be used: write http://HOST:PORT or socks5h://HOST:PORT, with USER:PASSWORD@ before the "
            "host if it needs them, and their special characters encoded, such as %2F for /"
        ) from None
    if scheme.startswith("socks"):
        packages.optional("python_socks", f"{proxy} needs python-socks", install="python-socks")
    return proxy
