"""op-conductor's membership methods. A member gets its vote only once it has a Raft link and is in sync.

An error message ends with "try again" if the same call may succeed later.
"""

import asyncio
from typing import Any, Final

from flashblocks.actors.conductor.control import ControlLoop
from flashblocks.actors.conductor.settings import Settings
from flashblocks.conductor.proposals import LEADERSHIP_LOST, NOT_LEADER
from flashblocks.raft.channel import ChannelError
from flashblocks.raft.membership import MemberChange
from flashblocks.raft.node import Member, RaftNode
from flashblocks.replicated_state.commands import Rejected, RejectionReason
from flashblocks.tracing.logs import Logger
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.suffrage import CHANGE_TIMED_OUT, DIAL_FAILED, NON_VOTER, VOTER

CHANGE_S_MAX: Final = 5.0
PROMOTION_SYNC_S_MAX: Final = 5.0
NEW_VOTER_SYNC_S_MAX: Final = 30.0
"""How long a call that adds a new member as a voter waits for it to be in sync."""
STALL_S_MAX: Final = 8.0
"""How long any call waits for a member whose head does not move."""
POLL_S: Final = 0.05


class MembershipRpc:
    """Validate membership changes and propose them to Raft."""

    def __init__(self, settings: Settings, raft: RaftNode, control: ControlLoop, log: Logger) -> None:
        self.settings = settings
        self._raft = raft
        self._control = control
        self._log = log

    def member(self, server_id: str) -> Member | None:
        """Return the member of that name, or None."""
        return next((member for member in self._raft.members() if member.id == str(server_id)), None)

    async def cluster_membership(self) -> dict[str, Any]:
        """Return all members, and a version that increases with every membership change."""
        servers = [
            {"id": member.id, "addr": member.address, "suffrage": VOTER if member.voter else NON_VOTER}
            for member in self._raft.members()
        ]
        return {"servers": servers, "version": self._raft.membership_version}

    async def add_voter(self, server_id: str, addr: str, version: int = 0) -> None:
        """Add a voter or promote a non-voter, once it is in sync. A voter stays as it is."""
        name, address = str(server_id), str(addr)
        member = await self._validate_server(name, address, version)
        if member is None:
            # A caller that disconnects must not leave the member half added.
            adding = self._control.tasks.spawn(self._add_new_voter(name, address), "add voter")
            if adding is None:
                raise RpcError(SERVER_ERROR, NOT_LEADER)
            if error := await asyncio.shield(adding):
                raise error
        elif not member.voter:
            if problem := await self.wait_until_in_sync(name, PROMOTION_SYNC_S_MAX):
                raise RpcError(SERVER_ERROR, f"{name} cannot vote yet: {problem}; try again")
            self._validate_change(version)
            await self._set_member(name, address, voter=True)

    async def _add_new_voter(self, name: str, address: str) -> RpcError | None:
        """Add a non-voter, which is how it receives the chain, and promote it or else remove it again."""
        try:
            await self._set_member(name, address, voter=False)
            try:
                if problem := await self.wait_until_in_sync(name, NEW_VOTER_SYNC_S_MAX):
                    advice = "add it with conductor_addServerAsNonvoter, and promote it once it is in sync"
                    raise RpcError(SERVER_ERROR, f"{name} cannot vote: {problem}; {advice}")
                await self._set_member(name, address, voter=True)
            except RpcError:
                if (member := self.member(name)) is not None and not member.voter:
                    await self._propose(MemberChange(name, None))
                raise
        except RpcError as error:
            return error
        return None

    async def add_nonvoter(self, server_id: str, addr: str, version: int = 0) -> None:
        """Add a member that receives the log without voting. A member keeps its suffrage."""
        name, address = str(server_id), str(addr)
        if await self._validate_server(name, address, version) is None:
            await self._set_member(name, address, voter=False)

    async def demote_voter(self, server_id: str, version: int = 0) -> None:
        """Make a voter other than the leader a non-voter. Demoting any other server succeeds and changes nothing."""
        self._validate_change(version)
        member = self.member(server_id)
        if member is not None and member.voter:
            await self._set_member(member.id, member.address, voter=False)

    async def remove_server(self, server_id: str, version: int = 0) -> None:
        """Remove a member other than the leader. Removing a non-member succeeds."""
        self._validate_change(version)
        if self.member(server_id) is not None:
            await self._propose(MemberChange(str(server_id), None))

    async def wait_until_in_sync(self, name: str, timeout_s: float) -> str:
        """Return "" as soon as a member and its group are in sync with this leader, or else the reason why not.

        Raises:
            RpcError: If this node does not lead.
        """
        now = asyncio.get_running_loop().time
        started_at = moved_at = now()
        head = None
        while problem := self._sync_problem(member := self.member(name), now()):
            if member is not None and member.group_head != head:
                head = member.group_head
                moved_at = now()
            if now() >= min(started_at + timeout_s, moved_at + STALL_S_MAX):
                break
            await asyncio.sleep(POLL_S)
        return problem

    def _sync_problem(self, member: Member | None, now: float) -> str:
        self._validate_change(0)
        state = self._raft.replicated_state
        if member is None or not member.connected:
            return "it has no Raft link to the leader"
        if not member.caught_up:
            return "it has not caught up with the Raft log"
        # op-conductor's runbook adds the voters before any op-node starts.
        if not member.reports_head or not (state.sealed_blocks or state.rewinds):
            return ""
        if member.group_head is None:
            return "its op-node does not respond"
        number, block_hash = member.group_head
        if not self._control.core.observed.is_recent(now, number):
            return f"its op-node is at block {number}, and the chain at {state.head_number}"
        return "" if state.is_canonical(number, block_hash) else f"its block {number} is not on the committed chain"

    async def _validate_server(self, name: str, address: str, version: int) -> Member | None:
        """Require the named conductor to listen at the address, and return its membership so far."""
        self._validate_change(version)
        member = self.member(name)
        if member is not None and member.address != address:
            raise RpcError(SERVER_ERROR, f"{name} is a member already, at {member.address}: remove it first")
        try:
            found = await self._raft.identify(address)
        except ChannelError as error:
            text = f"{address} is not the Raft address of a conductor of this cluster: {error}"
            raise RpcError(SERVER_ERROR, text) from None
        except (OSError, ValueError) as error:
            text = f"{DIAL_FAILED}: {str(error) or 'timed out'}; check that {address} is the Raft address of {name}"
            raise RpcError(SERVER_ERROR, text) from None
        if found != name:
            raise RpcError(SERVER_ERROR, f"another member has the address {address}: {found}, not {name}")
        self._validate_change(version)
        return self.member(name)

    def _validate_change(self, version: int) -> None:
        if not self._raft.is_leader:
            raise RpcError(SERVER_ERROR, NOT_LEADER)
        if version != 0 and version != (latest := self._raft.membership_version):
            raise RpcError(SERVER_ERROR, f"configuration changed since {version} (latest is {latest})")

    async def _set_member(self, name: str, address: str, *, voter: bool) -> None:
        configured = {**self.settings.raft_joining_peers, **self.settings.raft_peers}.get(name) == address
        await self._propose(MemberChange(name, address, voter, configured))

    async def _propose(self, change: MemberChange) -> None:
        outcome = await self._raft.change_member(change, CHANGE_S_MAX)
        self._log.warning(
            "membership", node=change.node, address=change.address, voter=change.voter, outcome=str(outcome)
        )
        if isinstance(outcome, Rejected):
            text = NOT_LEADER if outcome.reason is RejectionReason.NOT_LEADER else outcome.detail
            raise RpcError(SERVER_ERROR, text)
        if outcome is not None:
            raise RpcError(SERVER_ERROR, CHANGE_TIMED_OUT if outcome.reason == "timeout" else LEADERSHIP_LOST)
