"""Calls that reach a conductor from other hosts: those of its peers, and op-batcher's throttle."""

import asyncio

import pytest

from flashblocks.actors.conductor import problems
from flashblocks.actors.conductor.miner_relay import MERGE_METHOD
from flashblocks.actors.conductor.rewind_check import OLDEST_METHOD
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.wire.jwt import derive_peer_secret
from tests.upstream.runner import DOUBLES, on_stacks
from tests.upstream.stack import REMOTE_ADDRESS

pytestmark = pytest.mark.extended

THROTTLE = "miner_setMaxDASize", "0x1000", "0x2000"


async def assert_conductors_reach_each_other(stack):
    leader = await stack.start_conductors()
    await stack.call(f"{leader}/conductor", "conductor_checkRewind", hex((await stack.head("a"))["number"] - 1), None)
    await stack.call("a/conductor", *THROTTLE)

    async def is_stored():
        return all(THROTTLE[0] in "".join(map(read, (stack.directory / each).rglob("*.json"))) for each in conductors)

    def read(path):
        return path.read_text()

    conductors = [f"{group}/conductor" for group in stack.groups]
    await stack.until(is_stored, "every conductor has the throttle", 20)


@on_stacks(client="op-reth")
async def test_conductors_with_different_jwt_secrets_check_a_rewind_and_relay_the_throttle(stack):
    await assert_conductors_reach_each_other(stack)


@on_stacks(DOUBLES, client="op-geth", groups="a")
async def test_secret_of_the_peers_opens_only_their_methods_and_no_other_secret_does(stack):
    await stack.start_conductors()
    password = (stack.directory / "raft-password").read_bytes()

    async def is_admitted(password, method, *params):
        client = stack.platform.rpc_client(stack.url("a/conductor"), jwt_secret=derive_peer_secret(password))
        client.remote_address = REMOTE_ADDRESS
        try:
            await client.call(method, *params)
        except RpcRejected as error:
            return "for operators" not in error.message
        return True

    for call in (MERGE_METHOD, {}), (OLDEST_METHOD, "0x1", (await stack.block("a", 1))["hash"]):
        assert (await is_admitted(password, *call), await is_admitted(password[::-1], *call)) == (True, False)
    assert not await is_admitted(password, "conductor_pause")
    assert not await is_admitted(password, "conductor_rewind", "0x1", None, "test")


@on_stacks(client="op-reth", groups="a")
async def test_refused_batcher_is_named(stack):
    await stack.start_conductors()
    with pytest.raises(RpcRejected, match="for operators"):
        await stack.remote_client("a/conductor").call(*THROTTLE)
    (problem,) = (await stack.status("a"))["problems"]
    assert all(text in problem for text in (REMOTE_ADDRESS, "op-batcher", "--operator-addresses"))

    await stack.kill("a/conductor")
    stack.options.conductor["operator_addresses"] = [REMOTE_ADDRESS]
    await stack.start_conductors()
    assert await stack.remote_client("a/conductor").call(*THROTTLE) is True
    assert (await stack.status("a"))["problems"] == []


@on_stacks(DOUBLES, client="op-geth", groups="a")
async def test_refused_callers_are_bounded_and_forgotten(stack, monkeypatch):
    monkeypatch.setattr(problems, "REFUSAL_S", 5.0)
    await stack.start_conductors()
    client = stack.remote_client("a/conductor")
    for host in range(20):
        client.remote_address = f"10.0.1.{host}"
        with pytest.raises(RpcRejected):
            await client.call(*THROTTLE)
    assert len((await stack.status("a"))["problems"]) == problems.REFUSED_CALLERS_MAX
    await asyncio.sleep(5)
    assert (await stack.status("a"))["problems"] == []
