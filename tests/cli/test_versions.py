"""`flashblocks status` names the components of each version, and peers with an incompatible one."""

from flashblocks.cli.status.view import describe_incompatible_peers, describe_versions
from tests.support.endpoints import make_snapshot

OLD = {"status": {"version": {"release": "1.0", "protocol": [1, 1]}}}
NEW = {"status": {"version": {"release": "2.0", "protocol": [1, 2]}, "raft": {"incompatible": {"x": "x speaks 9"}}}}
CLUSTER = {
    "groups": [
        {"name": "sequencer-0", "actors": {"conductor": OLD, "builder": OLD}},
        {"name": "sequencer-1", "actors": {"conductor": NEW, "builder": {"status": None}}},
    ],
    "proxies": [{"name": "proxy-0", **NEW}],
    "rpc_nodes": [{"name": "rpc-0", **OLD}],
    "ingress": [],
}


def test_components_are_listed_by_version():
    assert describe_versions(make_snapshot(CLUSTER)) == [
        "version 1.0 (protocol 1): sequencer-0, rpc-0",
        "version 2.0 (protocol 1 to 2): sequencer-1/conductor, proxy-0",
    ]
    assert describe_incompatible_peers(make_snapshot(CLUSTER)) == ["sequencer-1: x speaks 9"]
