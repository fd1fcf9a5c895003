"""The membership methods of real conductors: who gets a vote, and what a rejected call leaves behind."""

import asyncio
from pathlib import Path

import msgspec
import pytest

from flashblocks.actors.conductor import membership
from flashblocks.actors.conductor.actor import Conductor
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from tests.actors.group_under_test import Cluster, RunningComponent, wait_for_leader
from tests.support.waiting import WAIT_S_MAX, until


@pytest.fixture
async def pair(tmp_path: Path, monkeypatch):
    """The only voter with a function that calls it, and a group that runs but is no member."""
    for limit in ("NEW_VOTER_SYNC_S_MAX", "PROMOTION_SYNC_S_MAX", "STALL_S_MAX"):
        monkeypatch.setattr(membership, limit, WAIT_S_MAX)
    deployment = Cluster(tmp_path, 2)
    voter, newcomer = deployment.groups
    rpc = voter.rpc()

    async def call(method: str, *params):
        return await rpc.call(method if "_" in method else f"conductor_{method}", *params, timeout_s=WAIT_S_MAX)

    peers = voter.settings.raft_peers
    try:
        for group in deployment.groups:
            await group.boost.start()
            await group.start_op_node()
        alone = msgspec.structs.replace(voter.settings, raft_peers={voter.name: peers[voter.name]})
        voter.conductor = RunningComponent(Conductor(alone, voter.log))
        await voter.conductor.start()
        await newcomer.start_conductor()
        await wait_for_leader(deployment)
        await until(lambda: voter.head >= 1, "a block")
        yield voter, call, newcomer, peers[newcomer.name]
    finally:
        await rpc.close()
        await asyncio.gather(*(group.stop() for group in deployment.groups))


async def suffrages(call) -> list[int]:
    return [server["suffrage"] for server in (await call("clusterMembership"))["servers"]]


async def test_running_member_is_added_as_a_voter_in_one_call(pair):
    _, call, newcomer, address = pair
    await call("addServerAsVoter", newcomer.name, address, 1)
    assert await suffrages(call) == [0, 0]
    assert newcomer.conductor.component.raft.replicated_state.head_number >= 1


@pytest.mark.extended
async def test_wrong_address_is_rejected_without_a_change(pair):
    voter, call, newcomer, address = pair
    before = await call("clusterMembership")
    for method in ("addServerAsVoter", "addServerAsNonvoter"):
        for name, at, text in (
            (newcomer.name, newcomer.conductor_url.removeprefix("http://"), "the Raft address of"),
            ("sequencer-2", address, "sequencer-1, not sequencer-2"),
            (voter.name, address, "is a member already"),
        ):
            with pytest.raises(RpcRejected, match=text):
                await call(method, name, at, 0)
    assert await call("clusterMembership") == before


async def test_member_whose_group_is_not_in_sync_gets_no_vote(pair, monkeypatch):
    voter, call, newcomer, address = pair
    monkeypatch.setattr(membership, "STALL_S_MAX", 0.0)
    raft = newcomer.conductor.component.raft
    report = raft.set_group_head
    monkeypatch.setattr(raft, "set_group_head", lambda head: None)
    report(None)
    with pytest.raises(RpcRejected, match=r"cannot vote: .*conductor_addServerAsNonvoter"):
        await call("addServerAsVoter", newcomer.name, address, 0)
    assert await suffrages(call) == [0]

    await call("addServerAsNonvoter", newcomer.name, address, 0)
    before = await call("clusterMembership")
    leader = voter.conductor.component.rpc.membership
    for head, text in ((None, "its op-node does not respond"), ((10**6, bytes(32)), "is not on the committed chain")):
        report(head)
        await until(lambda head=head: (one := leader.member(newcomer.name)).caught_up and one.group_head == head)
        with pytest.raises(RpcRejected, match=text):
            await call("addServerAsVoter", newcomer.name, address, 0)
    assert await call("clusterMembership") == before


@pytest.mark.extended
async def test_block_status_compares_hashes(pair):
    voter, call, _, _ = pair
    number, block_hash = voter.conductor.component.raft.replicated_state.head
    assert await call("flashblocks_blockStatus", hex(number), "0x" + block_hash.hex()) == "committed"
    for height in (number, 10**6):
        assert await call("flashblocks_blockStatus", hex(height), "0x" + "ee" * 32) == "not_committed"
    with pytest.raises(RpcRejected, match="-32602"):
        await call("flashblocks_blockStatus", hex(number), "0x12")
