"""Builds ``endpoints.json``, the machine-readable list of a cluster's addresses and processes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import orjson

from flashblocks.actors.cluster.plan import GENESIS_FILE, JWT_FILE, LOG_DIRECTORY, ClusterOptions, ComponentPlan
from flashblocks.actors.cluster.restarts import Restarts
from flashblocks.execution.accounts import TEST_ACCOUNTS, FundedAccount
from flashblocks.wire.keccak import keccak256

ACCOUNTS_FILE = "accounts.json"
"""Accounts generated for a forked chain on which anvil's default accounts are unusable."""
GROUP_COMPONENTS = ("op-node", "conductor", "rollup-boost", "builder", "fallback-el")


def describe_endpoints(
    options: ClusterOptions,
    plan: Sequence[ComponentPlan],
    *,
    pids: Mapping[str, int],
    restarts: Mapping[str, Restarts],
    data_dir: Path,
    chain: Mapping[str, Any],
) -> dict[str, Any]:
    """Return the content of ``endpoints.json``. *pids* and *restarts* are keyed by actor name."""
    entries = {each.actor_name: _component_entry(each, pids, restarts) for each in plan}
    by_component = {
        component: [entries[each.actor_name] for each in plan if each.component == component]
        for component in ("websocket-proxy", "rpc-node", "ingress")
    }
    first_rpc = by_component["rpc-node"][:1]
    return {
        "name": options.name,
        "chain_id": options.chain_id,
        "rpc": {"http": first_rpc[0]["http"], "ws": first_rpc[0]["ws"]} if first_rpc else None,
        "stream": [proxy["ws"] for proxy in by_component["websocket-proxy"]],
        "page": next((each.addresses["http"] for each in plan if each.component == "page"), None),
        "jaeger": next((each.addresses["http"] for each in plan if each.component == "jaeger"), None),
        "accounts": [
            {"address": checksum_address(funded.address), "private_key": "0x" + funded.private_key.hex()}
            for funded in read_generated_accounts(data_dir) or TEST_ACCOUNTS
            if "funded" not in chain or "0x" + funded.address.hex() in chain["funded"]
        ],
        **({"forked": chain["forked"]} if "forked" in chain else {}),
        "groups": [
            {
                "name": instance,
                "actors": {
                    component: entries[f"{instance}/{component}"]
                    for component in GROUP_COMPONENTS
                    if f"{instance}/{component}" in entries
                },
            }
            for instance in dict.fromkeys(each.instance for each in plan if each.component in GROUP_COMPONENTS)
        ],
        "proxies": by_component["websocket-proxy"],
        "rpc_nodes": by_component["rpc-node"],
        "ingress": by_component["ingress"],
        "others": [
            entries[each.actor_name]
            for each in plan
            if each.component not in GROUP_COMPONENTS and each.component not in by_component
        ],
        "block_time_s": options.block_time_s,
        "flashblock_time_ms": options.flashblock_time_ms,
        "genesis_hash": chain.get("genesis_hash"),
        "data_dir": str(data_dir),
        "log_dir": str(data_dir / LOG_DIRECTORY),
        "genesis": str(data_dir / GENESIS_FILE),
        "jwt_secret": str(data_dir / JWT_FILE),
    }


def read_generated_accounts(data_dir: Path) -> tuple[FundedAccount, ...]:
    """Return the accounts that were generated for the chain in *data_dir*, if any."""
    try:
        found = orjson.loads((data_dir / ACCOUNTS_FILE).read_bytes())
    except FileNotFoundError:
        return ()
    return tuple(FundedAccount(bytes.fromhex(one["address"]), bytes.fromhex(one["private_key"])) for one in found)


def _component_entry(plan: ComponentPlan, pids: Mapping[str, int], restarts: Mapping[str, Restarts]) -> dict[str, Any]:
    name = {} if plan.component in GROUP_COMPONENTS else {"name": plan.instance}
    host = {"host": plan.host} if plan.host else {}
    counts = msgspec.structs.asdict(restarts.get(plan.actor_name, Restarts()))
    return {**name, **host, "pid": pids.get(plan.actor_name, 0), **plan.addresses, **counts}


def checksum_address(address: bytes) -> str:
    """Return the EIP-55 mixed-case form of a 20-byte address, which web3.py requires."""
    digits = address.hex()
    mask = keccak256(digits.encode()).hex()
    return "0x" + "".join(
        digit.upper() if int(nibble, 16) >= 8 else digit for digit, nibble in zip(digits, mask, strict=False)
    )
