"""Test that a rewind call returns only after every ingress and execution client has applied the rewind."""

from types import SimpleNamespace

import structlog

from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.actors.links.platform import REAL_PLATFORM
from flashblocks.actors.rpc_node.cluster_queues import ClusterQueues
from flashblocks.actors.rpc_node.rewind import RpcRewind
from flashblocks.rpc_node.events import BlockRef

EPOCH = 7
FIRST_REWOUND_NUMBER = 5


async def test_rewind_waits_for_lagging_ingresses_and_clients():
    responses = {"ingress": [{"rewound": 3}, {"rewound": EPOCH}], "client": [{"hash": "0x" + "11" * 32}, None]}

    async def status():
        return responses["ingress"].pop(0)

    async def block(number, _full):
        assert number == hex(FIRST_REWOUND_NUMBER)
        return responses["client"].pop(0)

    log = structlog.get_logger()
    ingress = RpcServer("127.0.0.1", 0, {"flashblocks_status": status}, name="ingress", log=log)
    client = RpcServer("127.0.0.1", 0, {"eth_getBlockByNumber": block}, name="client", log=log)
    for server in (ingress, client):
        await server.start()
    peers = ExecutionPeers([client.url])
    follower = SimpleNamespace(listeners=[], peers=peers, chain=SimpleNamespace(canonical_hash=lambda _: None))
    genesis = BlockRef(0, bytes(32))
    queues = ClusterQueues(
        None,
        None,
        ingress_urls=[ingress.url],
        execution_urls=[],
        op_node_urls=[],
        jwt_secret=None,
        platform=REAL_PLATFORM,
    )
    rewinding = RpcRewind(follower, queues, None, genesis, [], None, REAL_PLATFORM)
    await rewinding._wait_for_propagation(EPOCH, FIRST_REWOUND_NUMBER)
    assert responses == {"ingress": [], "client": []}
    await rewinding.close()
    await peers.close()
    for server in (ingress, client):
        await server.close()
