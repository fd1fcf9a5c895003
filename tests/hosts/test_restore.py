"""A backup of a multi-host cluster, taken on the Ray head, is restored on all hosts as a smaller cluster."""

import json
import shlex

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient
from tests.fork.in_process_cluster import eventually
from tests.hosts.deployment import HEAD, NAME, UP_S_MAX, Deployment
from tests.hosts.machine import HOME

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

BACKUP = f"{HOME}/backup"
RESTORED = f"{HOME}/restored"


async def test_backup_is_restored_on_every_host_and_the_chain_continues(deployment: Deployment) -> None:
    head = deployment.machines[HEAD]

    def flashblocks(*words: str, check: bool = True):
        return json.loads(head.run("flashblocks", *words, "--json", check=check, timeout_s=UP_S_MAX).stdout)

    backup = flashblocks("backup", BACKUP, "--address", "auto", "--name", NAME, "--include-secrets")
    restore = ("restore", BACKUP, "--data-dir", RESTORED, "--address", "auto")
    restored = flashblocks(*restore)
    edge = deployment.machines[deployment.edge]
    assert edge.file(f"{RESTORED}/jwt.hex").exists() and not edge.file(f"{RESTORED}/raft-password").exists()
    assert "is not an empty directory" in flashblocks(*restore, check=False)["error"]

    accounts = deployment.endpoints["accounts"]
    deployment.down()
    options = ("--name", "restored", "--groups", "3", "--proxies", "1", "--detach")
    endpoints = flashblocks(*shlex.split(restored["command"])[1:], *options)
    client = RpcClient(endpoints["rpc"]["http"], timeout_s=UP_S_MAX)
    try:
        following = await eventually(lambda: client.call("eth_getBlockByNumber", hex(backup["number"] + 1), False))
        assert endpoints["accounts"] == accounts
        assert following["parentHash"] == backup["hash"]
        assert await client.call("eth_getBlockByNumber", "0x1", False)
    finally:
        await client.close()
        head.run("flashblocks", "down", "--name", "restored")
        deployment.up()
