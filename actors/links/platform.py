"""What a component runs on: its ways to others, the clock, and chance. The simulator has another one.

A component's top is given a platform and makes every link through it, so that the same code runs on sockets and on the
simulator's network. Besides, shells use asyncio alone: its loop tells the time that never jumps.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from prometheus_client import CollectorRegistry

from flashblocks.actors.component import fault_points
from flashblocks.actors.component.clock import schedule_time
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.links.jsonrpc.execution_peers import PayloadBackfill
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.links.websocket.lifeline import Lifeline
from flashblocks.tracing.stages import StageRecorder, create_stage_recorder


@dataclass(frozen=True, slots=True)
class Platform:
    """The defaults are this machine's."""

    rpc_client: type[RpcClient] = RpcClient
    rpc_server: type[RpcServer] = RpcServer
    frame_client: type[FrameClient] = FrameClient
    frame_server: type[FrameServer] = FrameServer
    lifeline: type[Lifeline] = Lifeline
    backfill: type[PayloadBackfill] = PayloadBackfill
    schedule_time: Callable[[], float] = schedule_time
    """By which blocks are due, in Unix seconds."""
    random_float: Callable[[], float] = random.random
    """A number from 0 to 1."""
    stages: Callable[[str, str, str, CollectorRegistry], StageRecorder] = create_stage_recorder
    """Traces: of this component, this instance, in this data directory, counted in this registry."""
    fault_point: Callable[[str], None] = fault_points.crash_if_armed
    """The component is at a place where a drill may end it."""


REAL_PLATFORM: Final = Platform()
