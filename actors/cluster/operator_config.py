"""Builds ``op-conductor-ops.toml``, the cluster description for the op-conductor-ops tool.

The format is that tool's: ``[networks.NAME] sequencers = […]`` and one ``[sequencers.ID]`` table per sequencer. The ids
are the Raft ids, so ``transfer-leader NAME ID`` accepts the ids that ``conductor_clusterMembership`` returns.
"""

from collections.abc import Mapping
from typing import Any

import orjson

from flashblocks.actors.cluster.endpoints import Endpoints, Group

OPERATOR_CONFIG_FILE = "op-conductor-ops.toml"


def operator_config(endpoints: Endpoints) -> str:
    """Return the TOML text for the cluster that *endpoints* (``endpoints.json``) describes."""
    groups = endpoints.groups
    names = [group.name for group in groups]
    return "\n".join(
        [
            _toml_table(f"networks.{_toml_value(endpoints.name)}", {"sequencers": names}),
            *(_toml_table(f"sequencers.{_toml_value(group.name)}", _sequencer_entry(group)) for group in groups),
        ]
    )


def _sequencer_entry(group: Group) -> dict[str, Any]:
    return {
        "raft_addr": group.conductor.raft,
        "conductor_rpc_url": group.conductor.rpc,
        "node_rpc_url": group.actors["op-node"].rpc,
        "rollup_boost_debug_rpc_url": group.actors["rollup-boost"].debug,
        "voting": True,
    }


def _toml_table(name: str, values: Mapping[str, Any]) -> str:
    return "\n".join([f"[{name}]", *(f"{key} = {_toml_value(value)}" for key, value in values.items()), ""])


def _toml_value(value: Any) -> str:
    """Encode a string, boolean or list of strings as TOML, whose syntax for these matches JSON."""
    return orjson.dumps(value).decode()
