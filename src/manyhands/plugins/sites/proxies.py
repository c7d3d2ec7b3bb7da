"""The proxy through which a site reaches its server. Its address may have a password, so no message quotes it."""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from ipaddress import ip_address, ip_network
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

from websockets.exceptions import InvalidProxy, InvalidProxyStatus, ProxyError
from websockets.proxy import parse_proxy

from manyhands.utils.errors import UserError
from manyhands.utils.machine import packages

KINDS = ("wss", "socks", "https", "all")
"""the variables KIND_proxy, of which the first counts"""
SOCKS_PORT = 1080
_SOCKS_REFUSALS = ("authentication failure", "No acceptable authentication")
"""python-socks has no class or code for these errors"""
_FORMS = (
    "write http://HOST:PORT or socks5h://HOST:PORT, with USER:PASSWORD@ before the host if it needs them, and their "
    "special characters encoded, such as %2F for /"
)


@dataclass(frozen=True)
class Proxy:
    url: str = field(repr=False)
    variable: str

    def __str__(self) -> str:
        return f"the proxy in {self.variable}"


def proxy_for(host: str, port: int) -> Proxy | None:
    """The proxy that the environment or the system sets for a host, if any. Raises UserError if it cannot be used."""
    named = getproxies()
    kind = next((kind for kind in KINDS if named.get(kind)), None)
    if not kind or proxy_bypass(f"{host}:{port}") or _is_in_network(host, named.get("no", "")):
        return None
    url = named[kind].strip()
    url = url if "://" in url else f"http://{url}"  # as curl and pip read it
    if url.startswith("socks://") or (kind == "socks" and url.startswith("http://")):  # as desktops write it
        url = f"socks5h://{url.partition('://')[2]}"
    proxy = Proxy(url, f"{kind}_proxy")
    try:
        scheme, parts = parse_proxy(url).scheme, urlsplit(url)
    except InvalidProxy, ValueError:
        raise UserError(f"{proxy} cannot be used: {_FORMS}") from None
    if scheme == "https":
        raise UserError(f"{proxy} begins with https://, but a site uses TLS only with its server: {_FORMS}")
    if scheme == "http":
        return proxy
    packages.optional("python_socks", f"{proxy} needs python-socks", install="python-socks")
    return proxy if parts.port else replace(proxy, url=f"{scheme}://{parts.netloc.rstrip(':')}:{SOCKS_PORT}")


def wants_password(error: BaseException) -> bool:
    """Whether a proxy has refused the user. To try again and again could lock their account."""
    if isinstance(error, InvalidProxyStatus):
        return error.response.status_code == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED
    return isinstance(error, ProxyError) and any(words in str(error.__cause__) for words in _SOCKS_REFUSALS)


def _is_in_network(host: str, networks: str) -> bool:
    """For entries of no_proxy such as 10.0.0.0/8, which curl and pip understand, but urllib does not."""
    for network in networks.split(","):
        with suppress(ValueError):
            if ip_address(host) in ip_network(network.strip(), strict=False):
                return True
    return False
