"""Requests from operation commands to the process that manages a cluster, over a stream socket.

Each message is a length prefix and a MessagePack array. Requests run concurrently, and a request runs to its end even
if the command disconnects, so that an interrupted operation leaves no half-finished step.
"""

import asyncio
import itertools
import traceback
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import msgspec

from flashblocks.actors.cluster.errors import ClusterError

LENGTH_BYTES = 4
MESSAGE_BYTES_MAX = 65 * 1024 * 1024

Handler = Callable[..., Awaitable[Any]]


class Request(msgspec.Struct, frozen=True, array_like=True):
    """A request to the agent of `host`, or to the supervisor or controller if `host` is None."""

    id: int
    host: str | None
    name: str
    arguments: dict[str, Any]


class Response(msgspec.Struct, frozen=True, array_like=True):
    """The result of a request, unless `error` is set."""

    id: int
    result: Any = None
    error: str = ""


def find_handler[T](handlers: Mapping[str, T], name: str) -> T:
    """Return the handler of the request *name*. Raise `ClusterError` if this release has none."""
    if name not in handlers:
        raise ClusterError(f"the release that started the cluster does not know the request {name!r}; restart it")
    return handlers[name]


async def dispatch(handlers: Mapping[str, Handler], name: str, arguments: Mapping[str, Any]) -> Any:
    """Run the handler of the request *name* and return its result."""
    return await find_handler(handlers, name)(**arguments)


async def respond(work: Awaitable[Any]) -> tuple[Any, str]:
    """Await a handler and return (result, error). A failed request must not stop the process that manages the chain."""
    try:
        return await work, ""
    except (ClusterError, OSError) as error:
        return None, str(error) or type(error).__name__
    except Exception as error:
        with suppress(OSError):  # the log's disk is full
            traceback.print_exc()
        return None, f"{type(error).__name__}: {error}"


async def serve_requests(
    handle: Callable[[Request], Awaitable[Any]], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Respond to the requests of one connection until it has closed and all of them have finished."""

    async def run(request: Request) -> None:
        result, error = await respond(handle(request))
        with suppress(ConnectionError):
            await _send(writer, Response(request.id, result, error))

    try:
        async with asyncio.TaskGroup() as tasks:
            while (request := await _receive(reader, Request)) is not None:
                tasks.create_task(run(request))
    finally:
        writer.close()


class RequestClient:
    """The command's end of the connection. `peer` names the other end in errors."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, peer: str) -> None:
        self._writer = writer
        self._peer = peer
        self._ids = itertools.count()
        self._pending: dict[int, asyncio.Future[Response]] = {}
        self._receiver = asyncio.create_task(self._receive_responses(reader))

    async def ask(self, host: str | None, name: str, arguments: dict[str, Any], timeout_s: float) -> Any:
        """Send a request and return its result. Raise `ClusterError` if it fails or its outcome is unknown."""
        request = Request(next(self._ids), host, name, arguments)
        response = self._pending[request.id] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(timeout_s):
                with suppress(ConnectionError):  # the receiver notices it too
                    await _send(self._writer, request)
                await asyncio.wait((response, self._receiver), return_when=asyncio.FIRST_COMPLETED)
        except TimeoutError:
            raise ClusterError(f"{host or self._peer} did not respond to {name!r} within {timeout_s:.0f} s") from None
        finally:
            del self._pending[request.id]
        if not response.done():
            raise ClusterError(f"lost the connection to {self._peer}; see `flashblocks status`")
        if response.result().error:
            raise ClusterError(response.result().error)
        return response.result().result

    async def close(self) -> None:
        """Close the connection."""
        self._writer.transport.abort()
        await self._receiver

    async def _receive_responses(self, reader: asyncio.StreamReader) -> None:
        while (response := await _receive(reader, Response)) is not None:
            if response.id in self._pending:
                self._pending[response.id].set_result(response)


async def _send(writer: asyncio.StreamWriter, message: Request | Response) -> None:
    content = msgspec.msgpack.encode(message)
    writer.write(len(content).to_bytes(LENGTH_BYTES, "big") + content)
    await writer.drain()


async def _receive[T](reader: asyncio.StreamReader, kind: type[T]) -> T | None:
    """Return the next message, or None if the connection has closed or the message is invalid."""
    try:
        length = int.from_bytes(await reader.readexactly(LENGTH_BYTES), "big")
        if length > MESSAGE_BYTES_MAX:
            return None
        return msgspec.msgpack.decode(await reader.readexactly(length), type=kind)
    except asyncio.IncompleteReadError, ConnectionError, msgspec.DecodeError:
        return None
