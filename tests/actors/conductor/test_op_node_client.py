"""Tests of the op-node client against a fake of upstream's op-node."""

import time
from typing import Any

import structlog

from flashblocks.actors.conductor.op_node_client import OpNodeClient
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.links.jsonrpc.server import RpcServer

HEAD = "0x" + "11" * 32


async def test_op_node_without_p2p_has_no_peer_count() -> None:
    heads = [HEAD, HEAD, "0x" + "00" * 32]

    async def sync_status() -> dict[str, Any]:
        return {"unsafe_l2": {"number": 7, "hash": heads.pop(0), "timestamp": 14}, "safe_l2": {"timestamp": 2}}

    async def active() -> bool:
        return True

    async def rollup() -> dict[str, Any]:
        return {"block_time": 2, "karst_time": 7}

    methods = {
        "optimism_syncStatus": sync_status,
        "admin_sequencerActive": active,
        "optimism_rollupConfig": rollup,
    }
    server = RpcServer("127.0.0.1", 0, methods, name="op-node", log=structlog.get_logger())
    await server.start()
    client = OpNodeClient(RpcClient(server.url), lambda *_: None, time.time, structlog.get_logger())
    try:
        for _ in range(2):  # the second query omits the two unsupported methods
            status = await client.status()
            assert status is not None
            assert (status.head_number, status.peers, status.active, status.fork_schedule) == (7, None, True, "karst 7")
        assert server.registry.get_sample_value("flashblocks_rpc_errors_total", {"code": "-32601"}) == 2
        assert await client.status() is None, "a zero head hash means that the op-node is still starting"
        assert client.is_resetting and client.is_upstream
    finally:
        await client.close()
        await server.close()
