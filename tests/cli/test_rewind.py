"""`flashblocks rewind` asks a conductor whether the rewind is possible, also for the preview."""

import argparse

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.cli import rewind
from flashblocks.cli.output import CommandError
from flashblocks.conductor.proposals import NOT_LEADER
from flashblocks.wire.jsonrpc import SERVER_ERROR

REFUSAL = "cannot rewind to block 3: too few execution clients can rebuild its state; the oldest possible block is 7"
FOLLOWER = "http://127.0.0.1:1"
LEADER = "http://127.0.0.1:2"


@pytest.fixture
def rewinds(monkeypatch):
    """Stand in for a conductor that cannot check a rewind and one that can, and return the requested rewinds."""
    requested = []

    async def call(self, method, *params):
        if method == "flashblocks_status":
            return {"epoch": 1, "number": 9, "sealed": 9, "index": None}
        if method == "conductor_rewind":
            requested.append(params[0])
            return "0x2"
        if self.url == FOLLOWER:
            raise RpcRejected(SERVER_ERROR, NOT_LEADER)
        if int(params[0], 16) < 7:
            raise RpcRejected(SERVER_ERROR, REFUSAL)
        return None

    monkeypatch.setattr(RpcClient, "call", call)
    return requested


async def run(urls, block, *, yes):
    return await rewind._rewind(urls, bytes(32), argparse.Namespace(block=block, yes=yes, reason="why", json=False))


@pytest.mark.parametrize("yes", [False, True])
async def test_refusal_is_reported_and_nothing_is_requested(rewinds, yes):
    with pytest.raises(CommandError, match="the oldest possible block is 7"):
        await run([FOLLOWER, LEADER], 3, yes=yes)
    assert rewinds == []


@pytest.mark.parametrize("urls", [[FOLLOWER], [FOLLOWER, LEADER]])
async def test_possible_rewind_is_requested_only_with_yes(rewinds, urls):
    assert await run(urls, 7, yes=False) == rewind.UNCONFIRMED_STATUS
    assert await run(urls, 7, yes=True) == 0
    assert rewinds == ["0x7"]


async def test_follower_that_was_named_alone_points_to_the_leader(monkeypatch):
    async def call(self, method):
        return {"name": "b", "leader": "a", "epoch": 1, "number": 9, "sealed": 9}

    monkeypatch.setattr(RpcClient, "call", call)
    with pytest.raises(CommandError, match="a leads; pass its URL"):
        await rewind._rewind([FOLLOWER], bytes(32), argparse.Namespace(block=8, yes=True), are_all=False)
