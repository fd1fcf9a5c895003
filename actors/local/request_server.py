"""The supervisor's server for the requests of operations, on a socket in the private run directory."""

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from flashblocks.actors.cluster.host_requests import HostPaths, handle_host_request
from flashblocks.actors.cluster.requests import Handler, Request, dispatch, serve_requests
from flashblocks.actors.cluster.run_directory import RunDirectory


class RequestServer:
    """Serves the supervisor's own *handlers*, and the host requests that agents serve on multiple hosts."""

    def __init__(self, directory: RunDirectory, data_dir: Path, handlers: Callable[[], Mapping[str, Handler]]) -> None:
        self._path = directory.requests
        self._host = HostPaths(data_dir, directory.path)
        self._handlers = handlers
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Start accepting connections."""
        self._server = await asyncio.start_unix_server(self._accept, self._path)

    async def close(self) -> None:
        """Stop accepting connections, and cancel the requests in progress."""
        if self._server is not None:
            self._server.close()
        for task in self._connections:
            task.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(serve_requests(self._handle, reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _handle(self, request: Request) -> Any:
        if request.host is not None:
            return await handle_host_request(self._host, request.name, request.arguments)
        return await dispatch(self._handlers(), request.name, request.arguments)
