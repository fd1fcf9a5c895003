"""JSON-RPC client that keeps three outcomes distinct: a result, `RpcRejected` and `RpcNoResponse`."""

import asyncio
import itertools
from functools import lru_cache
from http import HTTPStatus
from typing import Any
from urllib.parse import urlsplit

import aiohttp
import orjson

from flashblocks.actors.links.http.client import IDLE_S_MAX, ConnectionPool, ResponseTooLarge, direct_address
from flashblocks.actors.links.memory_budget import strip_exception
from flashblocks.actors.links.other_chain import OtherChainLog
from flashblocks.actors.links.progress import ProgressMeter
from flashblocks.actors.links.tokens import ATTEMPTS_MAX, WRONG_RECIPIENT, Tokens
from flashblocks.proxy_choice import internal_proxy_for, proxy_for
from flashblocks.wire.chain_identity import UNKNOWN_CHAIN, ChainIdentity
from flashblocks.wire.keys import Secret
from flashblocks.wire.sizes import BLOCK_JSON_BYTES_MAX, MIB
from flashblocks.wire.urls import redact_secrets, split_credentials

CONNECTIONS_MAX = 32
RESPONSE_SIZE_BYTES_MAX = max(256 * MIB, BLOCK_JSON_BYTES_MAX)
REFUSED_TOKEN_MESSAGE = (
    "token refused; a proxy must pass calls unchanged to one server, and an rpc-node needs the secret"
)
NO_TIMEOUT = aiohttp.ClientTimeout()  # each request has its own


class RpcRejected(Exception):
    """The server responded with an error and did not carry out the call."""

    def __init__(self, code: int, message: str, data: Any = None) -> None:
        super().__init__(f"{message} ({code})")
        self.code = code
        self.message = message
        self.data = data


class RpcNoResponse(Exception):
    """No usable response: timeout, or connection refused or lost. The call may or may not have been carried out."""

    def __init__(self, message: str = "") -> None:
        super().__init__(redact_secrets(message))  # it names the URL, and reaches statuses, spans and other clients


class RpcResponseTooLarge(RpcNoResponse):
    """The response exceeded `RESPONSE_SIZE_BYTES_MAX` and was discarded."""


class RpcOtherChain(RpcNoResponse):
    """The server refused the call, because it belongs to `chain`."""

    def __init__(self, message: str, chain: ChainIdentity = UNKNOWN_CHAIN) -> None:
        super().__init__(message)
        self.chain = chain


class RpcClient:
    """JSON-RPC client for one server over keep-alive HTTP.

    With a JWT secret, each request but an open read carries a token (`Tokens`). A request that is refused for its token
    has not been executed, and is sent again with a better one.

    Each request names `chain`. A server of another chain refuses it, and counts as not responding. A timeout starts
    again whenever the response makes progress, so it does not limit the response's size.

    A URL's credentials are sent in place of the token. `is_internal` selects `internal_proxy_for`; a token implies it.
    """

    def __init__(
        self,
        url: str,
        *,
        jwt_secret: Secret | None = None,
        timeout_s: float = 10.0,
        connections_max: int = CONNECTIONS_MAX,
        chain: ChainIdentity = UNKNOWN_CHAIN,
        is_internal: bool = True,
        signs_reads: bool = False,
    ) -> None:
        self.url = url
        self.timeout_s = timeout_s
        self.connections_max = connections_max
        bare_url, self._credentials = split_credentials(url)
        secret = None if self._credentials else jwt_secret
        self._tokens = Tokens(secret, signs_reads)
        self._is_internal = is_internal or secret is not None
        self._proxy: str | None = None
        self._has_route = False
        self._chain_headers = chain.headers
        self._other_chain = OtherChainLog(url)
        self._ids = itertools.count(1)
        address = direct_address(bare_url)
        self._pool = None if address is None else ConnectionPool(*address, connections_max)
        self._session: aiohttp.ClientSession | None = None

    async def call(
        self, method: str, *params: Any, timeout_s: float | None = None, headers: dict[str, str] | None = None
    ) -> Any:
        """Call `method` and return its result; raise RpcRejected or RpcNoResponse on failure."""
        request = {"jsonrpc": "2.0", "id": next(self._ids), "method": method, "params": params}
        obj = await self.post_json(request, timeout_s, headers)
        if not isinstance(obj, dict):
            raise RpcNoResponse(f"{method} at {self.url}: response is not a JSON object")
        error = obj.get("error")
        if error is not None:
            fields = error if isinstance(error, dict) else {}
            code = fields.get("code")
            message = str(fields.get("message", error))
            raise RpcRejected(code if isinstance(code, int) else 0, message, fields.get("data"))
        return obj.get("result")

    async def post_json(
        self, request: Any, timeout_s: float | None = None, headers: dict[str, str] | None = None
    ) -> Any:
        """POST a request object or batch and return the decoded response; raise RpcRejected or RpcNoResponse."""
        raw = await self._post(self.url, orjson.dumps(request), "application/json", timeout_s, headers)
        try:
            return orjson.loads(raw)
        except orjson.JSONDecodeError:
            raise RpcNoResponse(f"{self.url}: response is not JSON") from None

    async def post_binary(
        self, path: str, body: bytes, timeout_s: float | None = None, headers: dict[str, str] | None = None
    ) -> bytes:
        """POST bytes to `path` and return the response body; raise RpcRejected or RpcNoResponse on failure."""
        return await self._post(self.url.rstrip("/") + path, body, "application/octet-stream", timeout_s, headers)

    async def get(self, path: str, timeout_s: float | None = None) -> tuple[int, bytes]:
        """GET `path` and return the HTTP status and body; raise RpcNoResponse if the server does not respond."""
        return await self._send("GET", self.url.rstrip("/") + path, None, timeout_s, {})

    async def close(self) -> None:
        """Close the connections; the client opens new ones when it is used again."""
        if self._pool is not None:
            self._pool.close()
        if (session := self._session) is not None:
            self._session = None  # first, so that a call which begins meanwhile opens a new one
            await session.close()

    async def _post(
        self, url: str, body: bytes, content_type: str, timeout_s: float | None, headers: dict[str, str] | None
    ) -> bytes:
        sent = {"Content-Type": content_type, **(headers or {})}
        status, raw = await self._send("POST", url, body, timeout_s, sent)
        if status != HTTPStatus.OK:
            raise RpcRejected(status, raw[:200].decode(errors="replace") or _status_phrase(status))
        return raw

    async def _send(
        self, method: str, url: str, body: bytes | None, timeout_s: float | None, headers: dict[str, str]
    ) -> tuple[int, bytes]:
        headers = {**headers, **self._chain_headers, **self._credentials}
        if self._credentials:
            url = split_credentials(url)[0]
        subject = _request_target(url).encode() if body is None else body
        for attempt in range(ATTEMPTS_MAX):
            token = self._tokens.headers(subject)
            try:
                status, raw = await self._request(method, url, body, timeout_s, headers | token)
            except RpcNoResponse:
                # No valid token waits for a silent server, and another program may replace it. But a server that has
                # just asked for a plain token may only have closed that connection.
                if self._tokens.recipient or not attempt:
                    self._tokens.recipient = b""
                raise
            if not self._tokens.should_retry(token, subject, status, raw):
                break
        if status == WRONG_RECIPIENT:
            raise RpcNoResponse(f"{url}: {REFUSED_TOKEN_MESSAGE}")
        if status == HTTPStatus.MISDIRECTED_REQUEST and self._chain_headers:
            other = ChainIdentity.decode(raw[:200].decode(errors="replace"))
            raise RpcOtherChain(self._other_chain.report(other), other)
        return status, raw

    async def _request(
        self, method: str, url: str, body: bytes | None, timeout_s: float | None, headers: dict[str, str]
    ) -> tuple[int, bytes]:
        limit_s = self.timeout_s if timeout_s is None else timeout_s
        size_bytes_max = RESPONSE_SIZE_BYTES_MAX
        try:
            if not self._has_route:
                self._proxy = await internal_proxy_for(url) if self._is_internal else proxy_for(url)
                self._has_route = True
            if self._pool is not None and self._proxy is None:
                return await self._pool.request(
                    method, _request_target(url), headers, body or b"", limit_s, size_bytes_max
                )
            async with (
                asyncio.timeout(limit_s) as limit,
                self._get_session().request(method, url, data=body, headers=headers, proxy=self._proxy) as response,
            ):
                progress = ProgressMeter(lambda: limit.reschedule(asyncio.get_running_loop().time() + limit_s))
                return response.status, await _read_body(response, size_bytes_max, progress)
        except ResponseTooLarge:
            raise RpcResponseTooLarge(f"{url}: response has more than {size_bytes_max} bytes") from None
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            strip_exception(error)
            self._has_route = self._has_route and self._proxy is None  # the name may turn out to be private
            raise RpcNoResponse(f"{url}: {_describe_error(error)}") from None

    def _get_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            connector = aiohttp.TCPConnector(limit=self.connections_max, keepalive_timeout=IDLE_S_MAX)
            self._session = aiohttp.ClientSession(connector=connector, auto_decompress=True, timeout=NO_TIMEOUT)
        return self._session


async def _read_body(response: aiohttp.ClientResponse, size_bytes_max: int, progress: ProgressMeter) -> bytes:
    """Read a response body; raise ResponseTooLarge, which closes the connection, beyond `size_bytes_max`."""
    body = bytearray()
    try:
        async for chunk in response.content.iter_any():
            body += chunk
            progress.add(len(chunk))
            if len(body) > size_bytes_max:
                raise ResponseTooLarge
        return bytes(body)
    finally:
        body.clear()  # see `parsing.read_body`


@lru_cache
def _request_target(url: str) -> str:
    parts = urlsplit(url)
    return (parts.path or "/") + (f"?{parts.query}" if parts.query else "")


def _status_phrase(status: int) -> str:
    try:
        return HTTPStatus(status).phrase
    except ValueError:
        return f"HTTP {status}"


def _describe_error(error: BaseException) -> str:
    if isinstance(error, asyncio.TimeoutError):
        return "timed out"
    if isinstance(error, aiohttp.ClientHttpProxyError):
        return f"the proxy answered HTTP {error.status}"
    return str(error) or type(error).__name__
