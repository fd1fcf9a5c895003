"""RPC reads on a forked chain: fetch the state that a method needs from the live chain, in few round trips.

A method runs unchanged on a state that treats unknown keys as empty and records them. The recorded keys are fetched and
the method runs again, until a run finds nothing missing.
"""

import functools
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final, Protocol

from flashblocks.actors.execution.fork.discovery import (
    DISCOVERY_ROUNDS_MAX,
    TOO_MANY_ROUNDS,
    load_first_from_disk,
    next_recorder,
)
from flashblocks.actors.execution.rpc.view import PINNED_STATES
from flashblocks.actors.fork.endpoints import ForkFetchError
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.execution.errors import MissingState
from flashblocks.execution.state.world import WorldState
from flashblocks.fork.requests import with_likely_keys
from flashblocks.fork.state_cache import AccessRecorder
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

HINT_ROUND: Final = 3
"""A call that still misses state in this round may be walking a list, so the endpoint is asked what it touches."""
HINT_FIELDS: Final = ("from", "to", "value", "data", "input")
_RECORDER: ContextVar[AccessRecorder | None] = ContextVar("looking", default=None)


NO_PROOF_MESSAGE: Final = (
    "no proof: this state has not been imported from the forked chain; request the proof at block {}"
)


class HasMethods(Protocol):
    """A group of read-only RPC handlers."""

    def methods(self) -> dict[str, Method]:
        """Return the handlers by RPC method name."""


class ForkStateLoader:
    """Makes read-only RPC handlers fetch missing fork state on demand. Without a reader it changes nothing."""

    def __init__(self, reader: ForkReader | None) -> None:
        self._reader = reader

    def with_fork_state(self, state: WorldState) -> WorldState:
        """Return the state backed by the fork cache, or by the current request's access recorder."""
        if self._reader is None:
            return state
        return state.with_fork_source(_RECORDER.get() or self._reader.cache)

    def wrap_methods[T: HasMethods](self, handlers: T) -> T:
        """Wrap the handlers in place so that they fetch the state they need, also when other handlers call them."""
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
            if _RECORDER.get() is not None:  # nested call: the outer handler fetches and retries
                return await method(*arguments, **named)
            token = PINNED_STATES.set({})
            try:
                return await _run_until_complete(reader, method, arguments, named)
            except ForkFetchError as error:
                raise RpcError(SERVER_ERROR, str(error)) from None
            finally:
                PINNED_STATES.reset(token)

        return wrapper


async def _run_until_complete(
    reader: ForkReader, method: Callable[..., Awaitable[Any]], arguments: tuple[Any, ...], named: dict[str, Any]
) -> Any:
    """Run the handler and fetch what it missed, until it misses nothing. Raises ForkFetchError."""
    recorder = AccessRecorder(reader.cache)
    message = arguments[0] if arguments and isinstance(arguments[0], dict) and "to" in arguments[0] else None
    is_pinned_earlier = False
    for round_number in range(DISCOVERY_ROUNDS_MAX):
        token = _RECORDER.set(recorder)
        try:
            result = await method(*arguments, **named)
        except Exception as error:
            if isinstance(error, MissingState) and not recorder.missing and is_pinned_earlier:
                PINNED_STATES.set({})  # the state was pruned during a long fetch, so go on in a newer block
                is_pinned_earlier = False
                continue
            if not recorder.missing:
                raise
        finally:
            _RECORDER.reset(token)
        if not recorder.missing:
            if recorder.used and method.__name__ == "proof":
                raise RpcError(SERVER_ERROR, NO_PROOF_MESSAGE.format(reader.file.number))
            return result
        if not load_first_from_disk(reader, recorder):
            keys = list(recorder.missing) if reader.is_rate_limited else with_likely_keys(recorder.missing)
            if round_number >= HINT_ROUND and message is not None:
                keys += await reader.access_hint({name: message[name] for name in HINT_FIELDS if name in message})
                message = None
            await reader.read(keys)
        is_pinned_earlier = True
        recorder = next_recorder(reader, round_number, recorder)
    raise ForkFetchError(TOO_MANY_ROUNDS)
