"""A component's environment: network links, clock and randomness. The simulator supplies its own.

A component receives a `Platform` and creates every link through it, so the same code runs on real sockets and on the
simulated network. Apart from that, actors use only asyncio. Clocks that only feed traces, metrics, JWTs and
housekeeping are read directly.
"""

import random
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from prometheus_client import CollectorRegistry

from flashblocks.actors.component import fault_points
from flashblocks.actors.component.chain_files import read_chain_identity
from flashblocks.actors.component.clock import schedule_time, wall_time
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.links.jsonrpc.payload_backfill import PayloadBackfill
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.actors.links.websocket.dial import Dial, connect_websocket
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.links.websocket.lifeline import Lifeline
from flashblocks.actors.links.websocket.transaction_link import ForwardingClient, ForwardingEndpoint
from flashblocks.tracing.stages import StageRecorder, create_stage_recorder
from flashblocks.wire.chain_identity import UNKNOWN_CHAIN, ChainIdentity

CHAIN_CHECKING_LINKS: Final = (
    "rpc_client",
    "rpc_server",
    "frame_client",
    "frame_server",
    "backfill",
    "forwarding_client",
)


@dataclass(frozen=True, slots=True)
class Platform:
    """Factories for links, time and randomness. The defaults use real sockets and the system clock."""

    rpc_client: type[RpcClient] = RpcClient
    rpc_server: type[RpcServer] = RpcServer
    frame_client: type[FrameClient] = FrameClient
    frame_server: type[FrameServer] = FrameServer
    websocket_client: Dial = connect_websocket
    """Opens a plain WebSocket, for observers that must see messages exactly as they arrive."""
    lifeline: type[Lifeline] = Lifeline
    backfill: type[PayloadBackfill] = PayloadBackfill
    forwarding_client: type[ForwardingClient] = ForwardingClient
    forwarding_endpoint: type[ForwardingEndpoint] = ForwardingEndpoint
    monotonic: Callable[[], float] = time.monotonic
    """The event loop's clock in seconds, for deadlines and ages. Worker threads may read it too."""
    cpu_time: Callable[[], float] = time.thread_time
    """Processor seconds used by the calling thread, for work budgets."""
    wall_time: Callable[[], float] = wall_time
    """The host's clock in Unix seconds, which conductors compare."""
    schedule_time: Callable[[], float] = schedule_time
    """The clock that schedules blocks and flashblocks, in Unix seconds."""
    random_float: Callable[[], float] = random.random
    """Returns a random number in [0, 1)."""
    stages: Callable[[str, str, str, CollectorRegistry], StageRecorder] = create_stage_recorder
    """Creates the stage tracer from component name, instance name, data directory and metrics registry."""
    fault_point: Callable[[str], None] = fault_points.reach
    """Marks a named point at which a drill may kill the process."""
    simulated: bool = False
    """Whether the component shares its process with a simulation, and so must have no process-wide side effects."""
    chain: ChainIdentity = UNKNOWN_CHAIN
    """The component's chain, as far as its files tell."""

    def for_chain_of(self, settings: object) -> Platform:
        """Return a platform whose links name the chain of a component, and refuse a peer that names another."""
        if not (chain := read_chain_identity(settings)):
            return self
        links: dict[str, Any] = {name: partial(getattr(self, name), chain=chain) for name in CHAIN_CHECKING_LINKS}
        return replace(self, chain=chain, **links)


REAL_PLATFORM: Final = Platform()
