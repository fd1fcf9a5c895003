"""A small test chain for the op-node tests, with consistent configuration, heads and payloads."""

from flashblocks.op_node.deposits import UserDeposit, encode_deposit
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.references import L2BlockRef
from flashblocks.op_node.rollup import RollupConfig, SystemConfig
from flashblocks.wire.engine import Envelope, ExecutionPayload, PayloadAttributes

GENESIS_TIME = 1_700_000_000
L1 = SimulatedL1(b"tests", GENESIS_TIME)
CONFIG = RollupConfig(
    l2_chain_id=901,
    genesis_hash=b"\xaa" * 32,
    genesis_time=GENESIS_TIME,
    genesis_l1=L1.block(0).id,
    system_config=SystemConfig(gas_limit=140_000_000),
)
GENESIS = CONFIG.genesis


def envelope(head: L2BlockRef, attributes: PayloadAttributes, extra: bytes = b"") -> Envelope:
    """Return a payload on `head` with a synthetic block hash, since nothing is executed."""
    number = head.number + 1
    payload = ExecutionPayload(
        parent_hash=head.hash,
        fee_recipient=attributes.fee_recipient,
        state_root=b"\0" * 32,
        receipts_root=b"\0" * 32,
        logs_bloom=b"\0" * 256,
        prev_randao=attributes.prev_randao,
        block_number=number,
        gas_limit=attributes.gas_limit,
        gas_used=0,
        timestamp=attributes.timestamp,
        extra_data=b"",
        base_fee_per_gas=1,
        block_hash=(head.hash[:2] + extra + number.to_bytes(8, "big")).rjust(32, b"\x01"),
        transactions=attributes.transactions,
        withdrawals_root=b"\0" * 32,
    )
    return Envelope(attributes.parent_beacon_block_root, payload)


def deposit(name: int, gas: int = 21_000) -> bytes:
    return encode_deposit(name.to_bytes(32, "big"), UserDeposit(sender=b"\x01" * 20, to=b"\x02" * 20, gas=gas))
