"""JSON-RPC 2.0 server that offers HTTP, WebSocket, health probes, metrics and a lifeline on one port.

POST / accepts single calls and batches. GET / upgrades to a WebSocket with the same methods plus session methods
(subscriptions). GET /lifeline is an idle WebSocket that stays open as long as the process lives, so peers notice its
exit. If the server has a secret, every path but /healthz, /readyz, /livez, /metrics and /lifeline requires a JWT.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from itertools import batched, groupby
from typing import Any, NamedTuple, Protocol, cast

import orjson
from aiohttp import HttpVersion11, WSCloseCode, WSMsgType, web
from aiohttp.log import server_logger
from prometheus_client import CollectorRegistry, Counter, Gauge

from flashblocks.actors.component.open_files import fit_connection_limits
from flashblocks.actors.component.version import versioned
from flashblocks.actors.links.http.aiohttp_internals import HalfCloseHandler
from flashblocks.actors.links.http.compression import (
    COMPRESSED_BYTES_MIN,
    GZIP_HEADERS,
    INLINE_BYTES_MAX,
    accepts_gzip,
    compress,
)
from flashblocks.actors.links.http.connection_limits import ConnectionLimiter, check_origin_and_host, same_origin
from flashblocks.actors.links.http.cors import cors_headers
from flashblocks.actors.links.http.fast_path import WRITE_BYTES_MAX, Headers, PostHandler, PostResponse, PostService
from flashblocks.actors.links.http.half_close import is_client_gone
from flashblocks.actors.links.http.websocket_limits import LimitedWebSocket
from flashblocks.actors.links.jsonrpc.abandoned_reads import READ_PREFIXES, REQUEST, ReadCanceller, RequestState
from flashblocks.actors.links.jsonrpc.caller import CALLER, EARLIER_CALLS, caller_from_request
from flashblocks.actors.links.jsonrpc.limits import BLOCK_METHOD_PREFIXES, ServerLimits
from flashblocks.actors.links.jsonrpc.parsing import HttpLogFilter, accepts_params, calls_only, parse_json, read_body
from flashblocks.actors.links.jsonrpc.read_pacer import PACED_PREFIXES, ReadPacer
from flashblocks.actors.links.jsonrpc.response_budget import SHARE, NoRoomError, ResponseBudget, ResponseShare
from flashblocks.actors.links.jsonrpc.session import RpcSession
from flashblocks.actors.links.jsonrpc.session_calls import QueuedReads, SessionCalls
from flashblocks.actors.links.listening import listen_addresses
from flashblocks.actors.links.memory_budget import MemoryBudget, abort_transport, strip_exception
from flashblocks.actors.links.tokens import RECIPIENT_HEADER, WRONG_RECIPIENT, Recipient
from flashblocks.tracing.exposition import encoder_for
from flashblocks.tracing.logs import Logger
from flashblocks.wire.chain_identity import CHAIN_HEADER, UNKNOWN_CHAIN, ChainIdentity
from flashblocks.wire.forwarded_for import rate_limit_key
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.jsonrpc import (
    INTERNAL_ERROR,
    INVALID_PARAMS,
    INVALID_REQUEST,
    METHOD_NOT_FOUND,
    PARSE_ERROR,
    REQUEST_ID_TYPES,
    REQUEST_TIMED_OUT,
    RESPONSE_TOO_LARGE,
    Request,
    RpcError,
    error_response,
    read_request,
    result_response,
)
from flashblocks.wire.jwt import TokenError, authenticate, check_token
from flashblocks.wire.keys import Secret
from flashblocks.wire.protocol import Subprotocols

WEBSOCKET_HEARTBEAT_S = 20.0
LIFELINE_BYTES_MAX = 1024
STATUS_METHOD = "flashblocks_status"
SHUTDOWN_S_MAX = 1.0
LINGER_S_MAX = 1.0
"""How long to keep reading an already rejected request, so that the client receives the response."""
BATCH_SLICE_S = 0.0002
"""After this long, a batch lets other tasks run between two calls. Batches that run together share this time."""

WAITING_PREFIXES = tuple(prefix for prefix in READ_PREFIXES if not prefix.startswith(("flashblocks_sync", "ingress_")))
"""The reads that wait for room for a large response. Those with which components sync never wait."""
CONSUMING_READ = "eth_getFilterChanges"  # its result cannot be computed again
DEFAULT_LIMITS = ServerLimits()
TOO_LARGE_ERROR = RpcError(RESPONSE_TOO_LARGE, "response too large")
TIMED_OUT_ERROR = RpcError(REQUEST_TIMED_OUT, "request timed out")

Route = tuple[str, str, Callable[[web.Request], Awaitable[web.StreamResponse]]]
Method = Callable[..., Awaitable[Any]]
Post = Callable[[bytes], Awaitable[PostResponse]]


TOKEN_ERROR_KEY = web.RequestKey("denied", str)
"""Request key for the reason that its JWT check failed; such a request may call only the open methods."""


OWN_HEALTH_PATH = "/healthz?exclude=chain"  # other servers ignore the query


class Probes(NamedTuple):
    """The HTTP status and short text returned by /healthz and /readyz."""

    health: tuple[int, str] = (200, "OK")
    ready: tuple[int, str] = (200, "OK")
    own_health: tuple[int, str] | None = None
    """The health without the effects of a stalled chain, if that can differ."""

    def response_to(self, path_and_query: str) -> tuple[int, str]:
        """Return the status and text for a request."""
        if path_and_query == OWN_HEALTH_PATH and self.own_health is not None:
            return self.own_health
        return self.health if path_and_query.startswith("/healthz") else self.ready


class WebSocketEndpoint(Protocol):
    """A WebSocket endpoint with its own protocol, served on an `RpcServer`'s port."""

    subprotocols: Subprotocols

    def reject(self, request: web.Request) -> web.Response | None:
        """Return a response that rejects the upgrade, or None to accept it."""

    async def serve(self, websocket: web.WebSocketResponse, request: web.Request) -> None:
        """Serve the connection until the peer disconnects. The endpoint receives pongs, and answers pings."""


class CallFilter(Protocol):
    """Stands between the client and the methods, for one HTTP request or one WebSocket."""

    async def call(self, request: Request, forward: Callable[[str, list[Any]], Awaitable[Any]]) -> Any:
        """Return the result of a call, which `forward` passes to the server's methods."""

    def finish(self, response: web.StreamResponse, *, is_batch: bool) -> None:
        """Change an HTTP response before it is sent."""


type CreateFilter = Callable[[str, Mapping[str, str]], CallFilter]
"""Takes a request's HTTP method and query."""
_FILTER: ContextVar[CallFilter | None] = ContextVar("call_filter", default=None)


@dataclass(frozen=True)
class CallRules:
    """How calls are treated besides the lookup of their method."""

    session_methods: Mapping[str, Method] = field(default_factory=dict)
    """WebSocket-only methods, which receive the `RpcSession` as their first argument."""
    concurrent_methods: frozenset[str] = frozenset()
    """Methods whose adjacent calls in a batch run concurrently; other calls run in sequence."""
    fallback: Callable[[str, list[Any]], Awaitable[Any]] | None = None
    """Handler for unknown methods."""
    admit: Callable[[str], Awaitable[None] | None] | None = None
    """Called with the method name before each call; raises RpcError to reject it, or returns what it must wait for."""
    guard: Callable[[str, list[Any], Callable[[], Awaitable[Any]]], Awaitable[Any]] | None = None
    """Runs each admitted call, given its method, its parameters and its handler, and may raise RpcError instead."""


@dataclass(frozen=True)
class ExtraPaths:
    """What a port serves besides JSON-RPC, probes and metrics. All of it requires the JWT if there is a secret."""

    routes: Iterable[Route] = ()
    """Each route's verb, path and aiohttp handler."""
    posts: Mapping[str, Post] = field(default_factory=dict)
    """Handlers for binary POSTs, by path."""
    links: Mapping[str, WebSocketEndpoint] = field(default_factory=dict)
    filters: Mapping[str, CreateFilter] = field(default_factory=dict)
    """Further paths that serve the methods, each with the function that creates a request's filter."""
    home: Callable[[web.Request], Awaitable[web.StreamResponse]] | None = None
    """Handler for a browser's GET /. Same-origin browser requests are allowed only if it is set."""


@dataclass(frozen=True)
class Access:
    """Which requests a port accepts."""

    jwt_secret: Secret | None = None
    """The secret whose token every request needs."""
    method_secrets: Sequence[Secret | None] = ()
    """The secrets with which methods and links check tokens. The port accepts each of their one-time tokens once."""
    open_methods: frozenset[str] = frozenset()
    """Methods that may be called over HTTP without a JWT."""
    cors_origins: str | None = None
    check_query: Callable[[web.Request], None] | None = None
    """Called with each request whose URL has a query; raises an HTTP error to reject it."""
    trusted_proxies: Container[str] = ()
    """The proxies whose clients each count as an address when they wait for room for a response."""


DEFAULT_RULES = CallRules()
NO_EXTRA_PATHS = ExtraPaths()
DEFAULT_ACCESS = Access()


class RpcDispatcher:
    """The part of a server that needs no socket. `methods` are coroutine functions of the positional parameters."""

    def __init__(self, methods: Mapping[str, Method], rules: CallRules) -> None:
        self.methods = dict(methods)
        self.session_methods = dict(rules.session_methods)
        self._concurrent_methods = rules.concurrent_methods
        self._fallback = rules.fallback
        self._admit = rules.admit
        self._guard = rules.guard

    async def call(
        self, method: str, params: list[Any], session: RpcSession | None = None, is_repeat: bool = False
    ) -> Any:
        """Run one method as if a client had called it; raise RpcError on failure. A repeat is not admitted again."""
        if self._admit is not None and not is_repeat and (admission := self._admit(method)) is not None:
            await admission
        if self._guard is None:
            return await self._run_handler(method, params, session)
        return await self._guard(method, params, partial(self._run_handler, method, params, session))

    async def _run_handler(self, method: str, params: list[Any], session: RpcSession | None) -> Any:
        handler = self.methods.get(method)
        try:
            if handler is not None:
                return await handler(*params)
            if session is not None and method in self.session_methods:
                return await self.session_methods[method](session, *params)
            if self._fallback is not None:
                return await self._fallback(method, params)
        except WireError as error:
            raise RpcError(INVALID_PARAMS, str(error)) from None
        except TypeError:
            called, given = (
                (handler, params) if handler is not None else (self.session_methods.get(method), [None, *params])
            )
            if called is not None and not accepts_params(called, given):
                raise RpcError(INVALID_PARAMS, f"wrong number of arguments for {method}") from None
            raise
        raise RpcError(METHOD_NOT_FOUND, f"the method {method[:100]} does not exist/is not available")

    def _group_calls(self, calls: list[Any]) -> Iterator[Sequence[Any]]:
        """Split a batch into consecutive groups; adjacent calls to one concurrent method share a group."""
        for method, run in groupby(calls, _method_of):
            if method in self._concurrent_methods:
                yield list(run)
            else:
                yield from batched(run, 1, strict=True)


class RpcServer(RpcDispatcher):
    """Serves JSON-RPC methods on host:port; port 0 picks a free port.

    A handler raises RpcError for a client's error. A wrong argument count or a WireError becomes -32602. Any other
    exception is a bug: it is logged, counted and returned as -32603. Errors are counted in `registry`, which is also
    served at /metrics unless there is an `exposed_registry`. A request that names a chain other than `chain` gets
    HTTP 421.
    """

    def __init__(
        self,
        host: str,
        port: int,
        methods: Mapping[str, Method],
        *,
        name: str,
        log: Logger,
        rules: CallRules = DEFAULT_RULES,
        paths: ExtraPaths = NO_EXTRA_PATHS,
        access: Access = DEFAULT_ACCESS,
        limits: ServerLimits = DEFAULT_LIMITS,
        probes: Callable[[], Probes] = Probes,
        registry: CollectorRegistry | None = None,
        exposed_registry: CollectorRegistry | None = None,
        chain: ChainIdentity = UNKNOWN_CHAIN,
    ) -> None:
        super().__init__(methods, rules)
        self.host = host
        self.port = port
        if STATUS_METHOD in methods:
            self.methods[STATUS_METHOD] = versioned(methods[STATUS_METHOD])
        self.registry = registry if registry is not None else CollectorRegistry()
        self._exposed_registry = exposed_registry if exposed_registry is not None else self.registry
        self._log = log
        self._chain = chain
        self._secret = access.jwt_secret
        self._recipient = Recipient(access.jwt_secret, *access.method_secrets)
        self._probes = probes
        self._limits = limits
        self._origins = frozenset(each.strip() for each in (access.cors_origins or "").split(",") if each.strip())
        self._sockets: set[web.WebSocketResponse] = set()
        self._errors = Counter(
            "flashblocks_rpc_errors",
            "RPC calls that returned an error, by error code",
            ["code"],
            registry=self.registry,
        )
        self._name = name
        self._paths = paths
        self._access = access
        self._app = self._create_app()
        self._runner: web.AppRunner | None = None
        self._listener: asyncio.Server | None = None
        self._limiter: ConnectionLimiter | None = None
        self._last_valid_host = "\n"  # matches no real Host header
        self._request_budget = MemoryBudget(limits.arriving_bytes_max)
        self._queued_reads = QueuedReads(limits.connections_max)  # as many as HTTP clients can have
        self._unread_budget = MemoryBudget(limits.unread_bytes_max)
        self._response_budget = budget = ResponseBudget(
            limits.unread_bytes_max, self._unread_budget, limits.answer_s_max, access.trusted_proxies
        )
        waiting = Gauge(
            "flashblocks_rpc_waiting_reads", "Reads that wait for room for their response", registry=self.registry
        )
        waiting.set_function(lambda: budget.waiting_count)
        self._waiting_prefixes = WAITING_PREFIXES if self._secret is None else ()  # the Engine API never waits
        self._reads = ReadCanceller()
        self._pacer = ReadPacer()
        self._paused_batch_count = 0

    def _create_app(self) -> web.Application:
        app = web.Application(
            client_max_size=self._limits.request_size_bytes_max, middlewares=[self._access_middleware]
        )
        app.on_response_prepare.append(self._add_cors_headers)
        app.router.add_post("/", self._handle_http)
        app.router.add_get("/", self._handle_websocket)
        app.router.add_get("/ws", self._handle_websocket)
        app.router.add_get("/lifeline", self._handle_lifeline)
        app.router.add_get("/healthz", self._handle_probe)
        app.router.add_get("/readyz", self._handle_probe)
        app.router.add_get("/livez", self._handle_livez)
        app.router.add_get("/metrics", self._handle_metrics)
        for verb, path, handler in self._paths.routes:
            app.router.add_route(verb, path, handler)
        for path, create_filter in self._paths.filters.items():
            app.router.add_post(path, partial(_with_filter, create_filter, self._handle_http))
            app.router.add_get(path, partial(_with_filter, create_filter, self._handle_websocket))
        for path in self._paths.posts:
            app.router.add_post(path, self._handle_binary_post)
        for path in self._paths.links:
            app.router.add_get(path, self._handle_link)
        return app

    async def start(self) -> None:
        """Bind and serve; raise OSError, naming the address, if the port is in use."""
        limits = self._limits
        self._runner = web.AppRunner(self._app, handle_signals=False, shutdown_timeout=SHUTDOWN_S_MAX)
        await self._runner.setup()
        assert self._runner.server is not None
        loop = asyncio.get_running_loop()
        make_handler = partial(
            HalfCloseHandler,
            self._runner.server,
            loop=loop,
            access_log=cast(Any, None),
            keepalive_timeout=limits.idle_s_max,
            lingering_time=LINGER_S_MAX,
            auto_decompress=False,  # Ethereum clients do not compress requests, and decompression would allow zip bombs
            logger=cast(Any, HttpLogFilter(server_logger, lambda: self._errors.labels(str(PARSE_ERROR)).inc())),
        )
        service = PostService(
            self._find_post_handler,
            self._request_budget,
            self._unread_budget,
            *(limits.idle_s_max, limits.request_s_max, limits.answer_s_max),
            headers=tuple(f"{name}: {value}" for name, value in cors_headers(self._origins, {}).items()),
            reuses_handlers=self._secret is None,  # a JWT expires
        )
        total_max, per_ip_max = fit_connection_limits(self._name, limits.connections_max, limits.connections_per_ip_max)
        self._limiter = ConnectionLimiter(make_handler, service, total_max, per_ip_max)
        try:
            with listen_addresses(self.host, self.port) as (hosts, port):
                self._listener = await loop.create_server(self._limiter, hosts, port, reuse_address=True)
        except OSError as error:
            await self._runner.cleanup()
            self._runner = None
            raise OSError(error.errno, f"{self._name}: cannot listen on {self.host}:{self.port}: {error}") from error
        self.port = self._listener.sockets[0].getsockname()[1]

    async def close(self) -> None:
        """Close every connection and release the port. Idempotent."""
        if self._listener is not None:
            self._listener.close()
        for websocket in list(self._sockets):
            await websocket.close(code=WSCloseCode.GOING_AWAY, message=b"shutting down")
        ending = [] if self._limiter is None else [self._limiter.close_fast_path(SHUTDOWN_S_MAX)]
        if self._runner is not None:
            ending.append(self._runner.cleanup())
            self._runner = None
        await asyncio.gather(*ending)
        if self._limiter is not None:
            await self._limiter.cancel_handlers()

    @property
    def url(self) -> str:
        """The server's HTTP address."""
        return f"http://{self.host}:{self.port}"

    async def _handle_call(
        self, obj: Any, session: RpcSession | None, is_repeat: bool = False
    ) -> dict[str, Any] | None:
        try:
            request = read_request(obj)
            if (call_filter := _FILTER.get()) is None:
                call = partial(self.call, request.method, request.params, session, is_repeat)
            else:
                call = partial(call_filter.call, request, partial(self.call, session=session, is_repeat=is_repeat))
            result = await self._reads.run(request.method, call)
            return None if request.notification else result_response(request.id, result)
        except RpcError as error:
            self._errors.labels(str(error.code)).inc()
            strip_exception(error)  # a read that fails for its size has collected much
            return error_response(_response_id(obj), error)
        except asyncio.CancelledError, NoRoomError:
            raise
        except Exception as error:
            self._errors.labels(str(INTERNAL_ERROR)).inc()
            self._log.error("rpc handler failed", rpc=self._name, method=str(obj.get("method")), exc_info=error)
            return error_response(
                _response_id(obj), RpcError(INTERNAL_ERROR, f"internal error: {type(error).__name__}")
            )

    async def _handle_body(
        self, raw: bytes, session: RpcSession | None, state: RequestState, share: ResponseShare
    ) -> bytes | None:
        REQUEST.set(state)
        try:
            obj = parse_json(raw, self._limits.request_values_max)
        except RpcError as error:
            self._errors.labels(str(error.code)).inc()
            return orjson.dumps(error_response(None, error))
        if not isinstance(obj, list):
            single = await self._respond(obj, session, state, share, 0, may_exceed=True)
            if share.rank or len(single) > INLINE_BYTES_MAX:  # a smaller one goes to its socket without a pause
                share.hold(len(single))
            return single or None
        calls_max = self._limits.batch_calls_max
        if not obj or len(obj) > calls_max:
            text = "empty batch" if not obj else f"batch too large: {len(obj)} calls, at most {calls_max}"
            return orjson.dumps(error_response(None, RpcError(INVALID_REQUEST, text)))
        return await self._handle_batch(obj, session, state, share)

    async def _handle_batch(
        self, calls: list[Any], session: RpcSession | None, state: RequestState, share: ResponseShare
    ) -> bytes | None:
        body = bytearray()
        size_bytes = 0
        may_exceed = True
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._limits.batch_s_max
        resumed_at = time.monotonic()
        for group in self._group_calls(calls):
            if session is None and state.is_disconnected():  # a session cancels its calls when it ends
                return None
            parts: Iterable[bytes]
            is_late = loop.time() - state.waited_s >= deadline
            if is_late or size_bytes > self._limits.answer_size_bytes_max:
                why = TIMED_OUT_ERROR if is_late else TOO_LARGE_ERROR
                parts = [
                    orjson.dumps(error_response(call["id"], why))
                    for call in group
                    if isinstance(call, dict) and "id" in call
                ]
            elif len(group) == 1:
                parts = [await self._respond(group[0], session, state, share, size_bytes, may_exceed=may_exceed)]
            else:
                responses = await self._handle_concurrently(group, session)
                parts = (  # each is encoded when the loop below has counted the one before
                    self._encode_response(call, one, size_bytes, may_exceed=may_exceed)
                    for call, one in zip(group, responses, strict=True)
                )
            for part in filter(None, parts):
                body += b"," if body else b"["
                body += part
                if may_exceed and size_bytes + len(part) > self._limits.answer_size_bytes_max:
                    may_exceed = False  # it is not counted, so that the later calls keep their room
                else:
                    size_bytes += len(part)
            parts, part = (), b""
            share.hold(len(body))
            if time.monotonic() >= resumed_at + BATCH_SLICE_S / (1 + self._paused_batch_count):
                await self._pause_batch()
                resumed_at = time.monotonic()
        return b"".join((body, b"]")) if body else None

    async def _pause_batch(self) -> None:
        self._paused_batch_count += 1
        try:
            await asyncio.sleep(0)
        finally:
            self._paused_batch_count -= 1

    async def _respond(
        self,
        call: Any,
        session: RpcSession | None,
        state: RequestState,
        share: ResponseShare,
        before_bytes: int,
        *,
        may_exceed: bool,
    ) -> bytes:
        """Return the encoded response to a call, which is empty for a notification. A read may wait for room."""
        method = _method_of(call)
        if method is None or not method.startswith(self._waiting_prefixes):
            return self._encode_response(
                call, await self._handle_call(call, session), before_bytes, may_exceed=may_exceed
            )
        token = SHARE.set(share)
        is_repeat = False
        try:
            while True:
                if method.startswith(PACED_PREFIXES):
                    await self._pacer.wait()
                try:
                    one = await self._handle_call(call, session, is_repeat)
                    encoded = self._encode_response(call, one, before_bytes, may_exceed=may_exceed)
                    if not share.claimed_bytes and method != CONSUMING_READ:
                        share.claim(len(encoded))
                    return encoded
                except NoRoomError as error:
                    wanted_bytes = error.size_bytes
                    strip_exception(error)
                one, encoded = None, b""
                with state.waiting():
                    await self._reads.run(method, partial(share.wait_for_room, wanted_bytes))
                state.waiting_since = None
                is_repeat = True
        except RpcError:
            return b""  # the caller has left
        finally:
            SHARE.reset(token)

    async def _handle_concurrently(
        self, calls: Sequence[Any], session: RpcSession | None
    ) -> list[dict[str, Any] | None]:
        tasks: list[asyncio.Task[dict[str, Any] | None]] = []
        for call in calls:
            context = copy_context()
            context.run(EARLIER_CALLS.set, tuple(tasks))
            tasks.append(asyncio.create_task(self._handle_call(call, session), context=context))
        return await asyncio.gather(*tasks)

    def _encode_response(self, call: Any, one: dict[str, Any] | None, before_bytes: int, *, may_exceed: bool) -> bytes:
        """Encode one response, or a "response too large" error if it would take the batch over the size limit.

        With `may_exceed`, a response about one block may do so.
        """
        if one is None:
            return b""
        limits = self._limits
        encoded = orjson.dumps(one)
        if before_bytes + len(encoded) <= limits.answer_size_bytes_max or "error" in one:
            return encoded
        has_room = may_exceed and len(encoded) <= limits.block_answer_size_bytes_max
        if has_room and call["method"].startswith(BLOCK_METHOD_PREFIXES):
            return encoded
        self._errors.labels(str(RESPONSE_TOO_LARGE)).inc()
        return orjson.dumps(error_response(one["id"], TOO_LARGE_ERROR))

    def _find_post_handler(self, transport: asyncio.Transport, path: str, headers: Headers) -> PostHandler | None:
        """Return the fast-path handler for a POST, or None if aiohttp must reject or restrict the request."""
        post = self._paths.posts.get(path)
        create_filter = self._paths.filters.get(path)  # a path with a query is left to aiohttp
        if not (post or create_filter or path == "/") or self._is_misdirected(headers.get(CHAIN_HEADER.lower())):
            return None
        if self._secret is not None:
            try:
                check_token(self._secret, headers.get("authorization"), time.time())
            except TokenError:
                return None
        host = headers.get("host", "")
        if host != self._last_valid_host:
            if check_origin_and_host(None, host, self._origins, self.host) is not None:
                return None
            self._last_valid_host = host
        address = str(transport.get_extra_info("peername")[0])
        forwarded_for = headers.get("x-forwarded-for")  # a request with repeated lines goes to aiohttp
        caller = caller_from_request(address, transport, headers, (forwarded_for,) if forwarded_for else ())

        async def handle(body: bytes) -> PostResponse:
            CALLER.set(caller)
            if post is not None:
                return self._refuse_token(headers, body) or await post(body)
            with _FILTER.set(None if create_filter is None else create_filter("POST", {})):
                return await self._handle_post(body, transport, headers)

        return handle

    def _refuse_token(self, headers: Headers, body: bytes) -> PostResponse | None:
        """Return the response to a POST whose one-time token is used, or is not for this port and body."""
        if self._recipient.admits(headers.get("authorization"), body):
            return None
        return PostResponse.text(WRONG_RECIPIENT, self._recipient.name)

    async def _handle_post(self, raw: bytes, transport: asyncio.Transport | None, headers: Headers) -> PostResponse:
        if refusal := self._refuse_token(headers, raw):
            return refusal
        share = ResponseShare(self._response_budget, transport)
        state = RequestState(partial(is_client_gone, transport), transport=transport)
        try:
            body = await self._handle_body(raw, None, state, share) or b""
            if is_gzip := self._should_compress(body, headers):
                body = await compress(body)
                if share.held_bytes:
                    share.hold(len(body))
        except BaseException:
            share.release()
            raise
        return PostResponse(body, "application/json", 200, is_gzip, share.release if share.finish() else None)

    def _is_misdirected(self, chain_header: str | None) -> bool:
        """Return whether a request is meant for another chain."""
        return chain_header not in (None, self._chain.encode()) and self._chain.conflicts_with(
            ChainIdentity.decode(chain_header)
        )

    def _should_compress(self, body: bytes, headers: Headers) -> bool:
        """Return whether to compress a response. The Engine API, which has a secret, is too sensitive to latency."""
        return (
            len(body) >= COMPRESSED_BYTES_MIN
            and self._secret is None
            and accepts_gzip(headers.get("accept-encoding", ""))
        )

    async def _handle_http(self, request: web.Request) -> web.StreamResponse:
        limits = self._limits
        address = rate_limit_key(request.remote or "")
        task = asyncio.current_task()
        assert task is not None

        def abort() -> None:
            abort_transport(request.transport)
            task.cancel()

        reservation = self._request_budget.reserve(address, abort)
        try:
            async with asyncio.timeout(limits.request_s_max):
                raw = await read_body(request, limits.request_size_bytes_max, reservation)
            open_methods = self._access.open_methods
            if TOKEN_ERROR_KEY in request and not calls_only(raw, open_methods, limits.request_values_max):
                return web.Response(status=401, text=request[TOKEN_ERROR_KEY])
            posted = await self._handle_post(raw, request.transport, request.headers)
        except TimeoutError:
            return web.Response(status=408, text="timed out reading the request body\n")
        finally:
            reservation.shrink()
        body = posted.body
        is_whole = len(body) <= WRITE_BYTES_MAX
        headers = {"Content-Type": posted.content_type, **(GZIP_HEADERS if posted.is_gzip else {})}
        unread = self._unread_budget.reserve(address, abort)
        try:
            unread.grow(len(body) if posted.release is None else 0)
            response = (
                web.Response(status=posted.status, body=body, headers=headers)
                if is_whole
                else web.StreamResponse(headers=headers)
            )
            if (call_filter := _FILTER.get()) is not None:
                call_filter.finish(response, is_batch=raw.lstrip().startswith(b"["))
            async with asyncio.timeout(limits.answer_s_max):
                if not is_whole:
                    response.content_length = len(body)
                await response.prepare(request)
                for start in () if is_whole else range(0, len(body), WRITE_BYTES_MAX):
                    await response.write(body[start : start + WRITE_BYTES_MAX])
                await response.write_eof()
        except (ConnectionError, TimeoutError) as gone:
            abort_transport(request.transport)  # the client disconnected or is not reading
            strip_exception(gone)
        finally:
            unread.shrink()
            if posted.release is not None:
                posted.release()
        return response

    async def _handle_binary_post(self, request: web.Request) -> web.Response:
        body = await request.read()
        response = self._refuse_token(request.headers, body) or await self._paths.posts[request.path](body)
        return web.Response(status=response.status, body=response.body, headers={"Content-Type": response.content_type})

    async def _handle_websocket(self, request: web.Request) -> web.StreamResponse:
        if not web.WebSocketResponse().can_prepare(request).ok:
            if self._paths.home is not None and request.path == "/":
                return await self._paths.home(request)
            return web.Response(status=405, text="POST a JSON-RPC request, or upgrade to a WebSocket\n")
        return await self._upgrade(request, self._serve_session, heartbeat=WEBSOCKET_HEARTBEAT_S)

    async def _upgrade(
        self,
        request: web.Request,
        handler: Callable[[LimitedWebSocket, web.Request], Awaitable[None]],
        size_bytes_max: int | None = None,
        heartbeat: float | None = None,
        subprotocols: tuple[str, ...] = (),
        autoping: bool = True,
    ) -> web.StreamResponse:
        """Upgrade the request to a WebSocket and run `handler` until the peer disconnects."""
        reservation = self._request_budget.reserve(
            rate_limit_key(request.remote or ""), lambda: abort_transport(request.transport)
        )
        size_bytes_max = size_bytes_max or self._limits.request_size_bytes_max
        websocket = LimitedWebSocket(
            reservation,
            self._limits.request_s_max,
            max_msg_size=size_bytes_max,
            heartbeat=heartbeat,
            autoping=autoping,
            protocols=subprotocols,
        )
        try:
            await websocket.prepare(request)
        except ConnectionError:
            return web.Response(status=408)  # the client disconnected, but aiohttp still requires a response
        self._sockets.add(websocket)
        try:
            await handler(websocket, request)
        finally:
            self._sockets.discard(websocket)
            websocket.release_buffers()
            reservation.shrink()
        return websocket

    async def _serve_session(self, websocket: LimitedWebSocket, request: web.Request) -> None:
        session = RpcSession(websocket, request, self._limits, self._unread_budget)
        writer = asyncio.create_task(session.write_loop())
        calls = SessionCalls(self._limits.calls_at_once_max, self._queued_reads)
        authorization = authenticate(self._secret, request.headers.get("Authorization"), time.time())
        try:
            async for message in websocket:
                if self._secret is not None and (authorization is None or authorization.revoked):
                    return  # the secret has been rotated since the upgrade
                if message.type in (WSMsgType.TEXT, WSMsgType.BINARY):
                    state = RequestState(session.is_disconnected, websocket.arrived_at, queued=calls.queued)
                    state.transport = session.transport
                    calls.start(self._handle_session_message(session, message.data, state))
                await calls.wait_for_room()
        finally:
            for task in (writer, *calls.tasks):
                task.cancel()
            await asyncio.gather(writer, *calls.tasks, return_exceptions=True)
            session.release()
            for callback in session.on_close:
                callback()

    async def _handle_session_message(self, session: RpcSession, message: bytes | str, state: RequestState) -> None:
        raw = message.encode() if isinstance(message, str) else message
        reservation = self._request_budget.reserve(session.address, session.abort)
        reservation.grow(len(raw))
        share = ResponseShare(self._response_budget, session.transport)
        try:
            text = await self._handle_body(raw, session, state, share)
        except BaseException:
            share.release()
            raise
        finally:
            reservation.shrink()
        if text is None:
            share.release()
        elif share.finish():
            session.send_admitted(text, share)
        else:
            session.send(text)

    async def _handle_link(self, request: web.Request) -> web.StreamResponse:
        link = self._paths.links[request.path]
        return link.reject(request) or await self._upgrade(
            request, link.serve, subprotocols=link.subprotocols.names, autoping=False
        )

    async def _handle_lifeline(self, request: web.Request) -> web.StreamResponse:
        return await self._upgrade(request, _discard_messages, LIFELINE_BYTES_MAX)

    async def _handle_probe(self, request: web.Request) -> web.Response:
        status, text = self._probes().response_to(request.path_qs)
        return web.Response(status=status, text=text)

    async def _handle_livez(self, request: web.Request) -> web.Response:
        return web.Response(text="OK", headers={RECIPIENT_HEADER: self._recipient.name})

    async def _handle_metrics(self, request: web.Request) -> web.Response:
        # Clients that accept OpenMetrics also get trace ids as exemplars.
        encode, content_type = encoder_for(request.headers.get("Accept", ""))
        return web.Response(body=encode(self._exposed_registry), headers={"Content-Type": content_type})

    @web.middleware
    async def _access_middleware(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        if self._limiter is not None:
            self._limiter.on_request(request.transport)
        headers = request.headers
        if "Host" not in headers and request.version >= HttpVersion11:
            return web.Response(status=400, text="missing Host header\n")
        if self._is_misdirected(headers.get(CHAIN_HEADER)):
            return web.Response(status=HTTPStatus.MISDIRECTED_REQUEST, text=self._chain.encode())
        open_paths = ("/healthz", "/readyz", "/livez", "/metrics", "/lifeline")
        if self._secret is not None and request.path not in open_paths:
            try:
                check_token(self._secret, request.headers.get("Authorization"), time.time())
            except TokenError as error:
                if not self._access.open_methods or (request.method, request.path) != ("POST", "/"):
                    return web.Response(status=401, text=str(error))
                request[TOKEN_ERROR_KEY] = str(error)
        forwarded_lines = headers.getall("X-Forwarded-For", ())
        CALLER.set(caller_from_request(request.remote or "", request.transport, headers, forwarded_lines))
        if self._origins and request.method == "OPTIONS":
            return web.Response(status=204)
        if request.query_string and self._access.check_query is not None:
            self._access.check_query(request)
        host = headers.get("Host", "")
        allowed = self._origins | same_origin(host) if self._paths.home is not None else self._origins
        rejection = check_origin_and_host(headers.get("Origin"), host, allowed, self.host)
        if rejection is not None:
            return web.Response(status=403, text=rejection + "\n")
        if not headers.get("Sec-WebSocket-Key", "").isascii():  # aiohttp would raise on a non-ASCII key
            return web.Response(status=400, text="invalid Sec-WebSocket-Key\n")
        if headers.get("Content-Encoding", "").lower() not in ("", "identity"):
            text = "compressed requests are not supported\n"
            return web.Response(status=415, text=text, headers={"Accept-Encoding": "identity"})
        # A POST's token is for its body, which the handler reads.
        if request.method != "POST" and not self._recipient.admits(
            headers.get("Authorization"), request.path_qs.encode()
        ):
            name = self._recipient.name
            return web.Response(status=WRONG_RECIPIENT, text=name, headers={RECIPIENT_HEADER: name})
        return await handler(request)

    async def _add_cors_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        """Add the CORS headers to any response. Without them a browser hides even the status of an error."""
        response.headers.extend(cors_headers(self._origins, request.headers))


def _method_of(call: Any) -> str | None:
    """Return the method of a call that may be invalid."""
    method = call.get("method") if isinstance(call, dict) else None
    return method if isinstance(method, str) else None


def _response_id(call: Any) -> Any:
    """Return the id of a call that may be invalid. An invalid id is not echoed."""
    identifier = call.get("id") if isinstance(call, dict) else None
    return identifier if isinstance(identifier, REQUEST_ID_TYPES) else None


async def _with_filter(
    create_filter: CreateFilter,
    handler: Callable[[web.Request], Awaitable[web.StreamResponse]],
    request: web.Request,
) -> web.StreamResponse:
    with _FILTER.set(create_filter(request.method, request.query)):
        return await handler(request)


async def _discard_messages(websocket: LimitedWebSocket, request: web.Request) -> None:
    async for _ in websocket:
        pass
