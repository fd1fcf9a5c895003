"""Static libp2p peering for upstream op-nodes, using identities derived from the group index."""

from collections.abc import Sequence
from typing import Any, Final

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.secp256k1 import public_key

BASE58: Final = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
SECP256K1_IDENTITY: Final = bytes.fromhex("002508021221")
"""Prefix of a libp2p peer id: the identity multihash of a protobuf PublicKey {Type: Secp256k1, Data: 33 bytes}."""
SEQUENCER: Final = TEST_ACCOUNTS[1]
"""The unsafe block signer, as configured in the simulated L1's SystemConfig."""


def gossip_flags(addresses: Sequence[tuple[str, int]], group: int, *, disabled: bool) -> dict[str, Any]:
    """Return the `{p2p_…}` placeholder values for one group's op-node, given every group's p2p address."""
    others = [(index, host, port) for index, (host, port) in enumerate(addresses) if index != group]
    return {
        "p2p_disabled": str(disabled).lower(),
        "p2p_port": addresses[group][1],
        "p2p_key": node_key(group).hex(),
        "p2p_peers": ",".join(f"/ip4/{host}/tcp/{port}/p2p/{peer_id(node_key(index))}" for index, host, port in others),
        "p2p_sequencer_key": SEQUENCER.private_key.hex(),
    }


def node_key(group: int) -> bytes:
    """Return the deterministic p2p private key of a group's op-node."""
    return keccak256(b"flashblocks op-node %d" % group)


def peer_id(private_key: bytes) -> str:
    """Return the libp2p peer id for a secp256k1 private key."""
    point = public_key(private_key)
    number = int.from_bytes(SECP256K1_IDENTITY + bytes([2 + point[-1] % 2]) + point[:32], "big")
    digits = "1"  # base58 for the multihash's leading zero byte
    rest = ""
    while number:
        number, digit = divmod(number, len(BASE58))
        rest = BASE58[digit] + rest
    return digits + rest
