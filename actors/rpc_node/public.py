"""`/public`: the rpc-node as a public endpoint, which treats all callers alike and, on request, fails as those do."""

from collections.abc import Awaitable, Callable, Container, Mapping
from functools import partial
from typing import Any, Final

import orjson
from aiohttp import web

from flashblocks.actors.links.http.client import USER_AGENT
from flashblocks.actors.links.injected_faults import NOT_AVAILABLE, InjectedFaults
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.operator_methods import Operators
from flashblocks.actors.rpc_node.divergence_guard import DivergenceGuard
from flashblocks.execution.chain.chain import Chain
from flashblocks.network_faults.rpc import PROXYD_ERRORS, RPC_FAULTS, Call, Heights, RpcFaults
from flashblocks.network_faults.selection import (
    HEADER,
    PARAMETERS,
    InvalidSelection,
    Selection,
    names_faults,
    parse_url_selection,
)
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.jsonrpc import (
    INVALID_PARAMS,
    INVALID_REQUEST,
    METHOD_NOT_FOUND,
    Request,
    RpcError,
    error_response,
)

PUBLIC_PATH: Final = "/public"
NO_NONCE_CACHE_USER_AGENTS: Final = ("web3.py/", "foundry")
"""Prefixes in lower case. Any other client may be ethers, which lets an app choose its User-Agent."""
CLIENTS_MAX: Final = 256
CLIENT_NAME_CHARACTERS_MAX: Final = 64
CLIENT_IDLE_S_MAX: Final = 60.0
NAMESPACES: Final = ("eth_", "net_", "web3_", "debug_", "trace_", "txpool_", "base_", "op_")
ACCOUNT_METHODS: Final = ("eth_sign", "eth_sendTransaction", "eth_sendUnsigned", "eth_requestAccounts")
"""Prefixes of the methods in those namespaces that use the node's own accounts."""

Forward = Callable[[str, list[Any]], Awaitable[Any]]


class PublicEndpoint:
    """Creates the filter of each HTTP request and each WebSocket at `PUBLIC_PATH`.

    Args:
        operators: Who may ask for faults; None on a node without development methods.
    """

    def __init__(
        self,
        chain: Callable[[], Chain],
        guard: DivergenceGuard,
        operators: Operators | None,
        trusted_proxies: Container[str],
        injected: InjectedFaults,
        now: Callable[[], float],
    ) -> None:
        self._chain = chain
        self._guard = guard
        self._operators = operators
        self._trusted_proxies = trusted_proxies
        self._injected = injected
        self._now = now
        # Least recent first
        self._clients = BoundedDict[tuple[str, str, Selection], tuple[float, RpcFaults]](CLIENTS_MAX)

    def open(self, http_method: str, query: Mapping[str, str]) -> PublicCalls:
        """Return the filter for a request, and make its caller anonymous. Raises an HTTP error for a wrong URL."""
        caller = CALLER.get()
        faults = None
        if (selection := _parse_query(query)) is not None:
            if self._operators is None or self._operators.rejection(caller) is not None:
                raise _http_error(web.HTTPForbidden, NOT_AVAILABLE)
            key = caller.client_ip(self._trusted_proxies), query.get("client", ""), selection
            faults = self._faults_of(key) if http_method == "POST" else RpcFaults(selection)
        is_known = caller.user_agent == USER_AGENT or caller.user_agent.lower().startswith(NO_NONCE_CACHE_USER_AGENTS)
        anonymous = caller._replace(authorization="", is_local=False, is_foreign_origin=False)
        CALLER.set(anonymous._replace(is_public=True, may_be_ethers=not is_known))
        return PublicCalls(None if faults is None else partial(self._call_with_faults, faults))

    def _faults_of(self, key: tuple[str, str, Selection]) -> RpcFaults:
        used_at, faults = self._clients.pop(key, (0.0, None))
        if faults is None or self._now() - used_at > CLIENT_IDLE_S_MAX:
            faults = RpcFaults(key[2])
        self._clients[key] = self._now(), faults
        return faults

    async def _call_with_faults(self, faults: RpcFaults, request: Request, forward: Forward, names: set[str]) -> Any:
        self._guard.check(request.method, request.params)  # a fault may answer without calling the node
        chain = self._chain()
        safe, finalized = map(chain.number_of, (chain.safe_hash, chain.finalized_hash))
        call = Call(request.method, request.params, Heights(chain.earliest_number, chain.head.number, safe, finalized))
        faults.on_request_id(request.id)
        try:
            faults.before(call, self._now())
            return call.result or faults.after(call, await forward(call.method, call.params))
        except WireError as error:
            raise RpcError(INVALID_PARAMS, str(error)) from None
        finally:
            names.update(call.faults)
            for name in call.faults:
                self._injected.record(name, method=request.method[:100], id=str(request.id)[:100])


class PublicCalls:
    """The calls of one HTTP request or one WebSocket."""

    def __init__(self, call_with_faults: Callable[[Request, Forward, set[str]], Awaitable[Any]] | None) -> None:
        self._call_with_faults = call_with_faults
        self._injected: set[str] = set()

    async def call(self, request: Request, forward: Forward) -> Any:
        """Return the result of a call, which `forward` passes to the node."""
        serve = partial(_serve_public_method, forward)
        if self._call_with_faults is None:
            return await serve(request.method, request.params)
        return await self._call_with_faults(request, serve, self._injected)

    def finish(self, response: web.StreamResponse, *, is_batch: bool) -> None:
        """Name the injected faults in the response. As with proxyd, a batch has status 200 whatever its errors."""
        if self._injected:
            response.headers[HEADER] = ", ".join(sorted(self._injected))
            response.headers["Access-Control-Expose-Headers"] = HEADER
        for name in () if is_batch else self._injected & PROXYD_ERRORS.keys():
            response.set_status(PROXYD_ERRORS[name][0])


async def _serve_public_method(forward: Forward, method: str, params: list[Any]) -> Any:
    if method == "eth_accounts":
        return []
    if not method.startswith(NAMESPACES) or method.startswith(ACCOUNT_METHODS):
        text = (
            f"the method {method[:100]} does not exist/is not available at {PUBLIC_PATH}; development methods are at /"
        )
        raise RpcError(METHOD_NOT_FOUND, text)
    return await forward(method, params)


def reject_misplaced_faults(request: web.Request) -> None:
    """Raise HTTP 400 for a request that asks for faults at a path that would serve it without them."""
    pairs = (pair for pair in request.query.items() if pair != ("faults", ""))
    if request.path != PUBLIC_PATH and any(names_faults(*pair, RPC_FAULTS) for pair in pairs):
        raise _http_error(web.HTTPBadRequest, f"faults are available only at {PUBLIC_PATH}")


def _parse_query(query: Mapping[str, str]) -> Selection | None:
    try:
        if set(query) - set(PARAMETERS) or len(set(query)) < len(query):
            raise InvalidSelection(f"the parameters of {PUBLIC_PATH} are {', '.join(PARAMETERS)}, each at most once")
        if len(query.get("client", "")) > CLIENT_NAME_CHARACTERS_MAX:
            raise InvalidSelection(f"client must have at most {CLIENT_NAME_CHARACTERS_MAX} characters")
        return parse_url_selection(list(query.items()), RPC_FAULTS)
    except InvalidSelection as error:
        raise _http_error(web.HTTPBadRequest, str(error)) from None


def _http_error(kind: Callable[..., web.HTTPException], text: str) -> web.HTTPException:
    body = orjson.dumps(error_response(None, RpcError(INVALID_REQUEST, text))).decode()
    return kind(text=body, content_type="application/json")
