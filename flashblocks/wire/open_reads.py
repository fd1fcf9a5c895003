"""The JSON-RPC methods that any client may call, and whose result does not depend on a token."""

import re

METHOD_FIELD = re.compile(r'"method":"([^"]*)"')
STANDARD_READS = re.compile(
    r"eth_(?!accounts|requestAccounts|send|sign)|(ingress|net|op|optimism|txpool|web3)_|opp2p_peerStats"
)
READ_ONLY_METHODS = frozenset(
    {
        "admin_conductorEnabled",
        "admin_sequencerActive",
        "conductor_active",
        "conductor_clusterMembership",
        "conductor_leader",
        "conductor_leaderOverridden",
        "conductor_leaderWithID",
        "conductor_paused",
        "conductor_sequencerHealthy",
        "conductor_stopped",
        "debug_getExecutionMode",
        "debug_getRawBlock",
        "debug_getRawHeader",
        "debug_getRawReceipts",
        "debug_getRawTransaction",
        "debug_traceBlockByHash",
        "debug_traceBlockByNumber",
        "debug_traceCall",
        "debug_traceTransaction",
        "flashblocks_deposits",
        "flashblocks_blockStatus",
        "flashblocks_openBlock",
        "flashblocks_readiness",
        "flashblocks_status",
    }
)
"""The open methods in the operators' namespaces."""


def has_only_open_reads(body: bytes) -> bool:
    """Return whether a request in compact JSON, or a batch, calls no method that may need a token."""
    methods = METHOD_FIELD.findall(body.decode("latin-1"))
    return all(method in READ_ONLY_METHODS or STANDARD_READS.match(method) for method in methods)
