"""JSON-RPC 2.0 messages (jsonrpc.org) and Ethereum's error codes (EIP-1474)."""

from types import NoneType
from typing import Any

import msgspec

PARSE_ERROR = -32700
INVALID_REQUEST = -32600
METHOD_NOT_FOUND = -32601
INVALID_PARAMS = -32602
INTERNAL_ERROR = -32603
SERVER_ERROR = -32000
REQUEST_TIMED_OUT = -32002
RESPONSE_TOO_LARGE = -32003
LIMIT_EXCEEDED = -32005
EXECUTION_REVERTED = 3
PRUNED_HISTORY = 4444  # geth's error code (EIP-4444)
REWIND_REFUSED = "cannot rewind to block"  # begins the message of a refusal that is pointless to retry
REQUEST_ID_TYPES = (int, float, str, NoneType)


class RpcError(Exception):
    """A JSON-RPC error to return to the caller: code, message and optional method-specific data."""

    def __init__(self, code: int, message: str, data: Any = None) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.data = data

    def to_json(self) -> dict[str, Any]:
        """Return the `error` member of a response."""
        error: dict[str, Any] = {"code": self.code, "message": self.message}
        if self.data is not None:
            error["data"] = self.data
        return error


class Request(msgspec.Struct, frozen=True):
    """One JSON-RPC call. A notification has no `id` and gets no response."""

    method: str
    params: list[Any]
    id: int | float | str | None
    notification: bool = False


def read_request(obj: Any) -> Request:
    """Validate one request in parsed JSON. Raises RpcError if it is invalid or uses named parameters."""
    if not isinstance(obj, dict) or not isinstance(obj.get("method"), str):
        raise RpcError(INVALID_REQUEST, "invalid request")
    identifier = obj.get("id")
    if isinstance(identifier, bool) or not isinstance(identifier, REQUEST_ID_TYPES):
        raise RpcError(INVALID_REQUEST, "invalid request: id")
    params = obj.get("params")
    if params is None:
        params = []
    if not isinstance(params, list):
        raise RpcError(INVALID_PARAMS, "non-array args")
    return Request(obj["method"], params, identifier, "id" not in obj)


def request_object(method: str, *params: Any, identifier: int = 1) -> dict[str, Any]:
    """Return a request."""
    return {"jsonrpc": "2.0", "id": identifier, "method": method, "params": params}


def result_response(identifier: Any, result: Any) -> dict[str, Any]:
    """Return a response that carries a result."""
    return {"jsonrpc": "2.0", "id": identifier, "result": result}


def error_response(identifier: Any, error: RpcError) -> dict[str, Any]:
    """Return a response that carries an error."""
    return {"jsonrpc": "2.0", "id": identifier, "error": error.to_json()}
