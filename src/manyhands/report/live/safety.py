"""Protects the server: only a browser on this machine that knows the token gets answers."""

import hmac
from urllib.parse import urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.requests import HTTPConnection
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

NAMES = ("127.0.0.1", "localhost")
"""hosts in requests; the port can differ behind a tunnel"""
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
"""the page loads only files of this server, and runs no inline scripts"""
HEADERS = {
    "content-security-policy": POLICY,
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-content-type-options": "nosniff",
    "x-frame-options": "DENY",
    "cache-control": "no-store",
}
REFUSED = """<!doctype html><html lang="en"><meta charset="utf-8"><title>manyhands: no token</title>
<h1>The address has no token</h1><p>{}</p></html>"""


class Guard:
    """Lets requests pass that have the token: first in the address, then in a cookie that the first response sets.

    Other users of this machine can see the address with which a browser was started. So that one has a token of
    ``once``, which can be used only one time.

    It refuses requests to other hosts, because a web page can point its own name at this machine (DNS rebinding). It
    also refuses requests that change something, unless the server's own page sent them.
    """

    def __init__(self, app: ASGIApp, token: str, port: int, once: list[str]) -> None:
        self.app, self.token, self.once = app, token, once
        self.cookie = f"manyhands-{port}"  # browsers share cookies between ports

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self.app(scope, receive, send)
            return
        if scope["type"] != "http":
            return
        request = HTTPConnection(scope)
        given = request.query_params.get("token", "")
        new = bool(given) and (self._is_token(given) or self._is_first_use(given))

        async def answer(message: Message) -> None:
            if message["type"] == "http.response.start":
                own = MutableHeaders(scope=message)
                for name, value in HEADERS.items():
                    own.setdefault(name, value)
                if new:
                    cookie = f"{self.cookie}={self.token}; Path=/; HttpOnly; SameSite=Strict"
                    own.append("set-cookie", cookie)
            await send(message)

        has_token = new or self._is_token(request.cookies.get(self.cookie, ""))
        refusal = self._refusal(scope["method"], request.headers, has_token)
        await (refusal or self.app)(scope, receive, answer)

    def _refusal(self, method: str, headers: Headers, has_token: bool) -> Response | None:
        host = headers.get("host", "")
        if _name(host) not in NAMES:
            return _refused(headers, "This server only answers requests to 127.0.0.1 and localhost.")
        if not has_token:
            return _refused(headers, "Open the address that manyhands ui printed. It ends with a token.")
        if method not in ("GET", "HEAD"):
            origin = headers.get("origin", "")
            if origin != f"http://{host}" or headers.get("sec-fetch-site", "same-origin") != "same-origin":
                return _refused(headers, "Only the server's own page may change something.")
            if headers.get("content-type", "").partition(";")[0] != "application/json":
                return _refused(headers, "The request must be JSON.")
        return None

    def _is_token(self, text: str) -> bool:
        return hmac.compare_digest(text.encode(), self.token.encode())

    def _is_first_use(self, text: str) -> bool:
        if text not in self.once:
            return False
        self.once.remove(text)
        return True


def _name(host: str) -> str | None:
    """The name in a Host header; None if it is damaged."""
    try:
        return urlsplit(f"//{host}").hostname
    except ValueError:
        return None


def _refused(headers: Headers, why: str) -> Response:
    if "text/html" in headers.get("accept", ""):
        return HTMLResponse(REFUSED.format(why), status_code=403)
    return JSONResponse({"error": why}, status_code=403)
