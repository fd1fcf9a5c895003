"""The summary that ``flashblocks up`` ends with. It fits 80 columns, and leaves half of 24 rows to the live view."""

import socket

from flashblocks.actors.cluster.container import is_in_container
from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.plan import SINGLE_FLASHBLOCK_BLOCK_TIME_S, ClusterOptions
from flashblocks.actors.cluster.run_directory import RunDirectory

MNEMONIC = 11 * "test " + "junk"
FAILOVER_GROUPS_MIN = 3


def format_summary(endpoints: Endpoints, is_dev_chain: bool = False) -> list[str]:
    """Return the lines with the cluster's addresses, a funded account and the next command to try."""
    rpc = endpoints.rpc
    name = "" if endpoints.name == ClusterOptions().name else f" --name {endpoints.name}"
    dashboard = endpoints.ray and endpoints.ray.dashboard
    can_fail_over = len(endpoints.groups) >= FAILOVER_GROUPS_MIN
    # These libraries read the latest block before each send, which waits for the seal of their last receipt's block.
    sends_wait = rpc and not is_dev_chain and endpoints.block_time_s != SINGLE_FLASHBLOCK_BLOCK_TIME_S
    # Docker's host name is the container's id. On multiple hosts, the container is a pod.
    prefix = f"docker exec {socket.gethostname()} " if is_in_container() and not endpoints.hosts else ""
    rows = {
        "RPC": f"{rpc.http}  {rpc.ws}" if rpc else "none (--rpc-nodes 0)",
        "": sends_wait and f"web3.py and ethers wait {endpoints.block_time_s:g} s per send here: use /public or --dev",
        "public RPC": rpc and f"{rpc.http}/public  (like a real network's; ?faults=all)",
        "chain id": endpoints.chain_id,
        "stream": "  ".join(endpoints.stream[:2]),
        "live page": endpoints.page,
        "dashboard": dashboard,
        "its token": dashboard and f'eval "$(flashblocks env{name})"; ray get-auth-token',
        "Jaeger": endpoints.jaeger and endpoints.jaeger + (_tunnel_hint(endpoints.jaeger) if endpoints.hosts else ""),
        "logs": endpoints.log_dir,
        **_account_rows(endpoints),
        "try next": f"{prefix}flashblocks {'leader kill' if can_fail_over else 'watch'}{name}",
    }
    return ["Addresses", *(f"  {label:<10} {value}" for label, value in rows.items() if value)]


def _tunnel_hint(url: str) -> str:
    return f"  (after: ray attach cluster.yaml -p {url.rpartition(':')[2]})"


def _account_rows(endpoints: Endpoints) -> dict[str, str]:
    if not endpoints.accounts:
        return {"account": "none; the genesis funds no development account"}
    first = endpoints.accounts[0]
    rows = {"account": f"{first.address}  (for development only)", "key": first.private_key}
    if first.is_well_known:
        return {**rows, "mnemonic": MNEMONIC}
    return {**rows, "more keys": str(RunDirectory(endpoints.name).endpoints)}  # the head has no data directory
