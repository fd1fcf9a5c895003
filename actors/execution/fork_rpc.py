"""Answers about a forked chain: what was never touched here is read of the live one first, in few round trips.

Methods run as ever, on a state that takes the unknown for nothing and remembers it. What it remembers is read, and the
method runs again: its answer counts when nothing was missing.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final, Protocol, TypeVar

from flashblocks.actors.fork.endpoints import ForkFetchError
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.execution.state.world import WorldState
from flashblocks.fork.requests import with_likely_keys
from flashblocks.fork.state_cache import AccessRecorder
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

DISCOVERY_ROUNDS_MAX: Final = 64
_RECORDER: ContextVar[AccessRecorder | None] = ContextVar("looking", default=None)


NO_PROOF_MESSAGE: Final = (
    """no proof: this part of the state is still the forked chain's; ask for its block {} to have it"""
)


class HasMethods(Protocol):
    """A part of an RPC server whose methods only look."""

    def methods(self) -> dict[str, Method]:
        """Name → coroutine."""


T = TypeVar("T", bound=HasMethods)


class ForkStateLoader:
    """Makes the reading parts of an RPC server know the forked chain; without a reader they stay as they are."""

    def __init__(self, reader: ForkReader | None) -> None:
        self._reader = reader

    def with_fork_state(self, state: WorldState) -> WorldState:
        """The state as a method shall see it."""
        if self._reader is None:
            return state
        return state.with_fork_source(_RECORDER.get() or self._reader.cache)

    def wrap_methods(self, handlers: T) -> T:
        """The same part, whose methods read what they need; others of ours may call them, too."""
        if self._reader is not None:
            for method in set(handlers.methods().values()):
                name = getattr(method, "__name__", "")
                if getattr(method, "__self__", None) is handlers:
                    setattr(handlers, name, self._fetch_and_retry(self._reader, method))
        return handlers

    @staticmethod
    def _fetch_and_retry(reader: ForkReader, method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        @functools.wraps(method)
        async def wrapper(*arguments: Any, **named: Any) -> Any:
            if _RECORDER.get() is not None:  # asked by another one, which runs again
                return await method(*arguments, **named)
            for _ in range(DISCOVERY_ROUNDS_MAX):
                recorder, error, result = AccessRecorder(reader.cache), None, None
                token = _RECORDER.set(recorder)
                try:
                    result = await method(*arguments, **named)
                except Exception as raised:
                    error = raised
                finally:
                    _RECORDER.reset(token)
                if not recorder.missing:
                    if error is not None:
                        raise error
                    if recorder.used and method.__name__ == "proof":
                        raise RpcError(SERVER_ERROR, NO_PROOF_MESSAGE.format(reader.file.number))
                    return result
                try:
                    await reader.read(with_likely_keys(recorder.missing))
                except ForkFetchError as fetch_error:
                    raise RpcError(SERVER_ERROR, str(fetch_error)) from None
            raise RpcError(
                SERVER_ERROR, f"it touches more and more of the forked chain, after {DISCOVERY_ROUNDS_MAX} looks too"
            )

        return wrapper
