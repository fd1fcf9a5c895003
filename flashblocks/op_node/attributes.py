"""Payload attributes of the next block: deposits, gas limit, fee parameters and timestamp."""

from flashblocks.op_node.deposits import L1Info, encode_l1_info, encode_user_deposit
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.origin import Origin
from flashblocks.op_node.references import L2BlockRef
from flashblocks.op_node.rollup import SEQUENCER_FEE_VAULT, RollupConfig
from flashblocks.wire.base_time import encode_base_time
from flashblocks.wire.engine import PayloadAttributes


def next_attributes(
    config: RollupConfig, l1: SimulatedL1, head: L2BlockRef, origin: Origin, time_ms: int | None = None
) -> PayloadAttributes:
    """Return the attributes of the block after `head`. It has the L1-attributes deposit, user deposits, then the pool.

    In a 200 ms block, the second transaction carries the milliseconds. User deposits appear only in the first block of
    an L1 epoch. A fork's activation block excludes the pool and still uses the previous L1-attributes format, because
    the contract is not yet upgraded when transaction 0 runs.

    `time_ms` overrides the block's Unix time, in milliseconds, when slots are skipped.
    """
    timestamp, part_ms = divmod(config.next_time_ms(head) if time_ms is None else time_ms, 1000)
    jovian_contract = config.is_jovian(timestamp) and not config.activates_jovian(head.timestamp, timestamp)
    transactions = [encode_l1_info(_l1_info(config, origin, jovian=jovian_contract))]
    if config.is_denim(timestamp):
        transactions.append(encode_base_time(head.number + 1, part_ms))
    if origin.sequence_number == 0:
        for log_index, deposit in enumerate(l1.deposits(origin.block.number)):
            transactions.append(encode_user_deposit(deposit, origin.block.hash, log_index))
    system = config.system_config_at(timestamp)
    return PayloadAttributes(
        timestamp=timestamp,
        prev_randao=origin.block.mix_hash,
        fee_recipient=SEQUENCER_FEE_VAULT,
        parent_beacon_block_root=origin.block.parent_beacon_block_root,
        transactions=tuple(transactions),
        no_tx_pool=origin.no_tx_pool or config.activates_fork(head.timestamp, timestamp),
        gas_limit=system.gas_limit,
        eip1559_params=system.eip1559_params,
        min_base_fee=system.min_base_fee if config.is_jovian(timestamp) else None,
    )


def _l1_info(config: RollupConfig, origin: Origin, jovian: bool) -> L1Info:
    system = config.system_config
    return L1Info(
        number=origin.block.number,
        timestamp=origin.block.timestamp,
        base_fee=origin.block.base_fee,
        blob_base_fee=origin.block.blob_base_fee,
        hash=origin.block.hash,
        sequence_number=origin.sequence_number,
        batcher_hash=system.batcher_address.rjust(32, b"\0"),
        base_fee_scalar=system.base_fee_scalar,
        blob_base_fee_scalar=system.blob_base_fee_scalar,
        operator_fee_scalar=system.operator_fee_scalar,
        operator_fee_constant=system.operator_fee_constant,
        da_footprint_gas_scalar=system.da_footprint_gas_scalar if jovian and not config.ecotone_contract else None,
        ecotone=config.ecotone_contract,
    )
