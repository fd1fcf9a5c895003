"""The conductor's JSON-RPC API: op-conductor's `conductor_*` methods, leader-only proxies and internal methods.

Names, parameters, results and error messages match op-conductor's.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Any

from flashblocks.actors.component.switches import SwitchStore
from flashblocks.actors.conductor.control import ControlLoop
from flashblocks.actors.conductor.edge_watch import EdgeWatch
from flashblocks.actors.conductor.membership import MembershipRpc
from flashblocks.actors.conductor.miner_relay import MERGE_METHOD, MinerRelay
from flashblocks.actors.conductor.op_node_client import OpNodeClient
from flashblocks.actors.conductor.peers import PeerPoller
from flashblocks.actors.conductor.settings import Settings
from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.actors.conductor.switches import ConductorSwitches
from flashblocks.actors.conductor.trace import ConductorTrace
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.stories import story_lines
from flashblocks.conductor.events import ConductorPausedEvent, ConductorResumedEvent, ConductorStoppedEvent
from flashblocks.conductor.lag import BlockStatus
from flashblocks.conductor.proposals import (
    NOT_LEADER,
)
from flashblocks.tracing.logs import Logger
from flashblocks.wire.assembly import attributes_from_flashblock
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.suffrage import VOTER

PROXY_S_MAX = 5.0
PAUSE_S_MAX = 5.0
TRANSFER_SYNC_S_MAX = 1.0
NO_ELIGIBLE_TARGET = (
    "all other members are paused or unhealthy; use conductor_transferLeaderToServer to force a transfer"
)
NON_LEADER_PROXY_ERROR = "refusing to proxy request to non-leader sequencer"


class ConductorRpc:
    """The JSON-RPC methods of one conductor."""

    def __init__(
        self,
        settings: Settings,
        state_selector: StateSelector,
        control: ControlLoop,
        switches: SwitchStore[ConductorSwitches],
        miner_relay: MinerRelay,
        peers: PeerPoller,
        edge: EdgeWatch,
        op_node: OpNodeClient,
        execution: RpcClient,
        trace: ConductorTrace,
        log: Logger,
    ) -> None:
        self.settings = settings
        self.membership = MembershipRpc(settings, state_selector.raft, control, log)
        self._log = log
        self._trace = trace
        self._state_selector = state_selector
        self._raft = state_selector.raft
        self._control = control
        self._override = control.core.override
        self._switches = switches
        self._miner_relay = miner_relay
        self._peers = peers
        self._edge = edge
        self._stopped_since_start = False
        self._op_node = op_node
        self._execution = execution

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name, for `RpcServer`."""
        own: dict[str, Method] = {
            "overrideLeader": self.override_leader,
            "leaderOverridden": self.leader_overridden,
            "pause": self.pause,
            "resume": self.resume,
            "stop": self.stop,
            "paused": self.paused,
            "stopped": self.stopped,
            "active": self.active,
            "sequencerHealthy": self.sequencer_healthy,
            "leader": self.leader,
            "leaderWithID": self.leader_with_id,
            "addServerAsVoter": self.membership.add_voter,
            "addServerAsNonvoter": self.membership.add_nonvoter,
            "demoteVoter": self.membership.demote_voter,
            "removeServer": self.membership.remove_server,
            "transferLeader": self.transfer_leader,
            "transferLeaderToServer": self.transfer_leader_to_server,
            "clusterMembership": self.membership.cluster_membership,
        }
        return {
            **{f"conductor_{name}": method for name, method in own.items()},
            **(self._proxies() if self.settings.rpc_enable_proxy else {}),
            "flashblocks_openBlock": self.open_block,
            "flashblocks_blockStatus": self.block_status,
            "flashblocks_readiness": self.readiness,
            "flashblocks_story": self.story,
            MERGE_METHOD: self._miner_relay.merge,
        }

    def _proxies(self) -> dict[str, Method]:
        op_node = self._op_node.client
        execution = self._execution
        return {
            "eth_getBlockByNumber": self._leader_only_proxy(execution, "eth_getBlockByNumber"),
            "optimism_outputAtBlock": self._leader_only_proxy(op_node, "optimism_outputAtBlock"),
            "optimism_syncStatus": self._leader_only_proxy(op_node, "optimism_syncStatus"),
            "optimism_rollupConfig": self._leader_only_proxy(op_node, "optimism_rollupConfig"),
            "admin_sequencerActive": self._leader_only_proxy(op_node, "admin_sequencerActive"),
            **self._miner_relay.proxies(),
        }

    # Leadership and the control loop

    async def override_leader(self, override: bool) -> None:
        """Enable or disable leading without a quorum, for disaster recovery. This gives up the quorum's guarantees."""
        if not isinstance(override, bool):
            raise RpcError(SERVER_ERROR, "overrideLeader: expected a boolean")
        await self._control.set_override(override)

    async def leader_overridden(self) -> bool:
        """Return whether an operator has overridden the leader."""
        return self._override.is_set

    async def pause(self) -> None:
        """Pause the control loop, also across restarts, and wait for the operation in progress to finish."""
        self._control.dispatch(ConductorPausedEvent())
        await self._switches.update(paused=True)
        now = asyncio.get_running_loop().time
        deadline = now() + PAUSE_S_MAX
        while self._control.is_operating:
            if now() > deadline:
                raise RpcError(SERVER_ERROR, "pause timed out")
            await asyncio.sleep(0.01)

    async def resume(self) -> None:
        """Resume the control loop, starting from the op-node's current sequencer state.

        A stopped conductor can be resumed only after its process has restarted.
        """
        if self._control.core.withholds_claim:
            await self._peers.refresh()  # a standalone peer may have become reachable since the last poll
        active = await self._op_node.active()
        if self._stopped_since_start:
            raise RpcError(SERVER_ERROR, "cannot resume a stopped conductor: restart its process first")
        self._control.dispatch(ConductorResumedEvent(active))
        await self._switches.update(paused=False, stopped=False)
        with contextlib.suppress(RpcRejected, RpcNoResponse):  # upstream's op-node lacks the method and needs none
            await self._op_node.client.call("flashblocks_clearOperatorStop")

    async def stop(self) -> None:
        """Stop the control loop, also across restarts, and transfer leadership. The node keeps voting."""
        self._stopped_since_start = True
        self._control.dispatch(ConductorStoppedEvent())
        try:
            await self._switches.update(stopped=True)
        finally:
            if self._state_selector.override_active:
                await self._control.set_override(False)
            if self._raft.is_leader:
                await self._control.transfer(None, "conductor stopped")
                await self._control.stop_sequencer()

    async def paused(self) -> bool:
        """Return whether the control loop is paused."""
        return self._control.core.control.paused

    async def stopped(self) -> bool:
        """Return whether the conductor was stopped."""
        return self._control.core.control.stopped

    async def active(self) -> bool:
        """Return whether the control loop is neither paused nor stopped."""
        return not (self._control.core.control.paused or self._control.core.control.stopped)

    async def sequencer_healthy(self) -> bool:
        """Return the result of the local group's latest health check."""
        return self._control.core.control.health.healthy

    async def leader(self) -> bool:
        """Return whether this node considers itself the Raft leader or is overridden to lead."""
        return self._is_leader()

    async def leader_with_id(self) -> dict[str, Any]:
        """Return the id and address of the leader as known to this node."""
        if self._override.is_set:
            return {"id": "N/A (Leader overridden)", "addr": "N/A", "suffrage": VOTER}
        leader = self._raft.leader() or ""
        member = self.membership.member(leader)
        return {"id": leader, "addr": "" if member is None else member.address, "suffrage": VOTER}

    async def transfer_leader(self) -> None:
        """Transfer leadership to the best successor; a no-op on a follower."""
        if self._raft.is_leader and not await self.active():
            await self._peers.refresh()  # one that was paused a moment ago could not give leadership back
        if self._raft.is_leader and self._control.core.transfers.no_eligible_target:
            raise RpcError(SERVER_ERROR, NO_ELIGIBLE_TARGET)
        await self._transfer(None)

    async def transfer_leader_to_server(self, server_id: str, addr: str) -> None:
        """Transfer leadership to the named voter. A healthy leader requires it to be in sync."""
        member = self.membership.member(server_id)
        if not self._raft.is_leader:
            raise RpcError(SERVER_ERROR, NOT_LEADER)
        if member is None or not member.voter or (addr and member.address != addr):
            raise RpcError(SERVER_ERROR, f"server {server_id} at {addr} is not a voter of this cluster")
        is_checked = member.id != self.settings.name and self._control.core.control.health.healthy
        if is_checked and (problem := await self.membership.wait_until_in_sync(member.id, TRANSFER_SYNC_S_MAX)):
            raise RpcError(SERVER_ERROR, f"{member.id} cannot lead: {problem}; choose another member, or try again")
        await self._transfer(server_id)

    async def _transfer(self, target: str | None) -> None:
        if not self._raft.is_leader:
            return
        if not await self._control.transfer(target):
            raise RpcError(SERVER_ERROR, "leadership transfer timeout")
        if not self._raft.is_leader and not await self.active():  # the control loop would leave it sequencing
            await self._control.stop_sequencer()

    # Replicated state

    async def open_block(self) -> dict[str, Any] | None:
        """Return the open block for the leader's op-node to resume; fails on a follower.

        If no block is open, return the era (rewind count) and the parent of the next one, or null before the first
        rewind.
        """
        if self._control.core.router.proposal_epoch is None:
            raise RpcError(SERVER_ERROR, NOT_LEADER)
        state = self._state_selector.replicated_state
        block = state.open_block
        if block is None:
            return {"era": quantity(state.era), "parentHash": data(state.head_hash)} if state.era else None
        return {
            "number": quantity(block.number),
            "payloadId": data(block.payload_id),
            "parentHash": data(block.parent_hash),
            "attributes": attributes_from_flashblock(decode_body(block.entries[0].body)).to_json(),
            "lastIndex": quantity(block.last_index),
        }

    # Methods for other conductors and tools

    async def block_status(self, number: Any, block_hash: Any) -> str:
        """Return the `BlockStatus` of a block according to the replicated state."""
        state = self._state_selector.replicated_state
        height, claimed = to_int(number), to_bytes(block_hash, 32, "block hash")
        if state.is_canonical(height, claimed):
            return BlockStatus.COMMITTED.value
        is_ahead = height > state.head_number and self._raft.is_leader and self._raft.caught_up
        is_contradicted = is_ahead or state.hash_at(height) is not None or claimed in state.rewound_hashes
        return BlockStatus.NOT_COMMITTED.value if is_contradicted else BlockStatus.UNKNOWN.value

    async def readiness(self) -> dict[str, Any]:
        """Return this group's readiness to lead."""
        core = self._control.core
        return {
            "node": self.settings.name,
            "readiness": core.control.readiness.value,
            "headNumber": core.observed.head_number,
            "paused": core.control.paused or core.control.stopped,
            "alone": self._state_selector.standalone is not None,
            "forks": core.fork_schedule,
            "taken": self._trace.last_imported,
            "gap": self._trace.encode_gap(),
            "edge": self._edge.counts,
            "linkWasSlow": core.link_was_slow,
        }

    async def story(self) -> list[str]:
        """Return the core's recent events and actions as the lines of a story file for `flashblocks incident`."""
        return await story_lines(self._control.core.story, time.time() - asyncio.get_running_loop().time())

    # Proxies

    def _is_leader(self) -> bool:
        return self._override.is_set or self._raft.is_leader

    def _leader_only_proxy(self, client: RpcClient, method: str) -> Callable[..., Awaitable[Any]]:
        """Create a proxy that checks leadership after the backend responds, so a deposed leader serves nothing."""

        async def proxy(*params: Any) -> Any:
            response = await _forward(client, method, params)
            if not self._is_leader():
                raise RpcError(SERVER_ERROR, NON_LEADER_PROXY_ERROR)
            return response

        return proxy


async def _forward(client: RpcClient, method: str, params: tuple[Any, ...]) -> Any:
    try:
        return await client.call(method, *params, timeout_s=PROXY_S_MAX)
    except RpcRejected as error:
        raise RpcError(error.code, error.message, error.data) from None
    except RpcNoResponse as error:
        raise RpcError(SERVER_ERROR, str(error)) from None
