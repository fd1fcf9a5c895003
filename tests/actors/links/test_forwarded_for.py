"""The client address that an RPC server derives from `X-Forwarded-For`."""

import aiohttp
import pytest
import structlog

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.server import RpcServer

CLAIMED_BY_CLIENT = "192.0.2.1"
SEEN_BY_PROXY = "198.51.100.7"


@pytest.mark.parametrize("claimed", [CLAIMED_BY_CLIENT, "é", "", "1," * 3000], ids=["address", "utf8", "empty", "long"])
@pytest.mark.parametrize("seen", [SEEN_BY_PROXY, f"{SEEN_BY_PROXY}:443", f"[::ffff:{SEEN_BY_PROXY}]:443"])
async def test_repeated_header_lines_form_one_list(claimed, seen):
    """HAProxy's `option forwardfor` adds a line of its own after the client's (RFC 9110, section 5.3)."""

    async def client_address():
        return CALLER.get().client_ip({"127.0.0.1"})

    server = RpcServer("127.0.0.1", 0, {"address": client_address}, name="test", log=structlog.get_logger())
    await server.start()
    request = {"jsonrpc": "2.0", "id": 1, "method": "address"}
    headers = [("X-Forwarded-For", claimed), ("X-Forwarded-For", seen)]
    try:
        async with aiohttp.request("POST", server.url, json=request, headers=headers) as response:
            assert (await response.json())["result"] == SEEN_BY_PROXY
    finally:
        await server.close()
