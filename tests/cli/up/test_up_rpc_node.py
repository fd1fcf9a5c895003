"""`flashblocks up` does not report success while an rpc-node is stuck."""

import itertools
from collections.abc import Iterator

import pytest
import structlog

from flashblocks.actors.links.jsonrpc.server import Probes, RpcServer
from flashblocks.cli.output import CommandError
from flashblocks.cli.up.command import wait_for_rpc_node


async def wait_for_fake_node(ready: tuple[int, str], heights: Iterator[int]) -> None:
    async def block_number() -> str:
        return hex(next(heights))

    methods = {"eth_blockNumber": block_number}
    server = RpcServer(
        "127.0.0.1", 0, methods, name="node", log=structlog.get_logger(), probes=lambda: Probes(ready=ready)
    )
    await server.start()
    try:
        await wait_for_rpc_node("rpc-0", server.url, "logs", wait_s_max=3)
    finally:
        await server.close()


@pytest.mark.extended
async def test_a_stuck_rpc_node_is_named_with_its_reason() -> None:
    with pytest.raises(CommandError, match=r"rpc-0 does not follow it \(no flashblock yet\)"):
        await wait_for_fake_node((503, "no flashblock yet"), itertools.repeat(4))


@pytest.mark.extended
async def test_a_node_that_is_ready_or_catching_up_is_accepted(capsys: pytest.CaptureFixture[str]) -> None:
    await wait_for_fake_node((200, "OK"), itertools.repeat(4))
    assert "catching up" not in capsys.readouterr().err
    await wait_for_fake_node((503, "no flashblock yet"), itertools.count())
    assert "rpc-0 is still catching up" in capsys.readouterr().err
