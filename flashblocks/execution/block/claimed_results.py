"""Build a flashblock from an executed block, and validate a flashblock's claimed results against execution."""

from collections.abc import Callable, Mapping

import msgspec

from flashblocks.execution.block.open_block import BuiltBlock
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.post_exec import POST_EXEC_TYPE
from flashblocks.execution.primitives.receipt import Receipt
from flashblocks.wire.dialects import fill_omitted_hashes
from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockDiff,
    FlashblockLog,
    FlashblockMetadata,
    FlashblockReceipt,
)


class RejectedFlashblock(ExecutionError):
    """A flashblock's claimed results differ from the results of executing it."""


def build_flashblock(
    payload_id: bytes, index: int, sealed: BuiltBlock, balances: Mapping[bytes, int], first_transaction: int
) -> Flashblock:
    """Build the flashblock that extends a block to `sealed`, with the transactions from `first_transaction` on.

    `balances` holds the balance, in wei, of every account that the block has written so far (see
    `OpenBlock.new_account_balances`).
    """
    header = sealed.header
    transactions = sealed.transactions[first_transaction:]
    receipts = sealed.receipts[first_transaction:]
    post_exec = transactions[-1] if receipts and receipts[-1].type == POST_EXEC_TYPE else None
    if post_exec is not None:
        transactions = transactions[:-1]
        receipts = receipts[:-1]
    diff = FlashblockDiff(
        state_root=header.state_root,
        receipts_root=header.receipts_root,
        logs_bloom=header.logs_bloom,
        gas_used=header.gas_used,
        block_hash=header.hash,
        transactions=transactions,
        withdrawals_root=header.withdrawals_root,
        blob_gas_used=header.blob_gas_used,
        post_exec_tx=post_exec,
    )
    wire_receipts = {receipt.tx_hash: wire_receipt(receipt) for receipt in receipts}
    metadata = FlashblockMetadata(header.number, dict(balances), wire_receipts)
    return Flashblock(payload_id, index, flashblock_base(header) if index == 0 else None, diff, metadata)


def flashblock_base(header: Header) -> FlashblockBase:
    """Return the block-wide fields that the flashblock with index 0 carries."""
    return FlashblockBase(
        parent_beacon_block_root=header.parent_beacon_root,
        parent_hash=header.parent_hash,
        fee_recipient=header.fee_recipient,
        prev_randao=header.prev_randao,
        block_number=header.number,
        gas_limit=header.gas_limit,
        timestamp=header.timestamp,
        extra_data=header.extra_data,
        base_fee_per_gas=header.base_fee_per_gas,
    )


def wire_receipt(receipt: Receipt) -> FlashblockReceipt:
    """Convert a receipt to its form in the flashblock stream."""
    return FlashblockReceipt(
        receipt.type,
        receipt.status,
        receipt.cumulative_gas_used,
        tuple([FlashblockLog(log.address, log.topics, log.data) for log in receipt.logs]) if receipt.logs else (),
        receipt.deposit_nonce,
        receipt.deposit_receipt_version,
    )


def validate_claimed_results(
    claimed: Flashblock, computed: Flashblock, balance_of: Callable[[bytes], int], *, allow_missing_hashes: bool = False
) -> None:
    """Compare a flashblock's claimed results with the results of executing it.

    Receipts and balances may be omitted entirely (older streams omit them), and balances of untouched accounts may be
    added, but every value that is present must be correct.

    Args:
        claimed: The flashblock as received.
        computed: The flashblock built from local execution.
        balance_of: Returns an account's balance, in wei, after local execution.
        allow_missing_hashes: Whether the block's hashes may be omitted too.

    Raises:
        RejectedFlashblock: On the first difference, naming the field.
    """
    if claimed.base != computed.base:
        _reject_first_mismatch("base", claimed.base, computed.base)
    if claimed.diff != computed.diff:
        diff = fill_omitted_hashes(claimed.diff, computed.diff) if allow_missing_hashes else claimed.diff
        if diff.blob_gas_used is None:
            diff = msgspec.structs.replace(diff, blob_gas_used=0)
        _reject_first_mismatch("diff", diff, computed.diff)
    claimed_metadata = claimed.metadata
    computed_metadata = computed.metadata
    if claimed_metadata.block_number != computed_metadata.block_number:
        raise RejectedFlashblock(
            f"metadata.block_number: have {claimed_metadata.block_number}, want {computed_metadata.block_number}"
        )
    if claimed_metadata.receipts and claimed_metadata.receipts != computed_metadata.receipts:
        wrong = next(
            each
            for each in {**computed_metadata.receipts, **claimed_metadata.receipts}
            if computed_metadata.receipts.get(each) != claimed_metadata.receipts.get(each)
        )
        raise RejectedFlashblock(f"metadata.receipts: 0x{wrong.hex()} differs from the executed receipt")
    if claimed_metadata.new_account_balances != computed_metadata.new_account_balances:
        for address, balance in claimed_metadata.new_account_balances.items():
            if balance != balance_of(address):
                raise RejectedFlashblock(
                    f"metadata.new_account_balances: 0x{address.hex()} have {balance}, want {balance_of(address)}"
                )


def _reject_first_mismatch(where: str, claimed: msgspec.Struct | None, computed: msgspec.Struct | None) -> None:
    if claimed is None or computed is None:
        raise RejectedFlashblock(f"{where}: must be present exactly at index 0")
    for name in claimed.__struct_fields__:
        have = getattr(claimed, name)
        want = getattr(computed, name)
        if have != want:
            raise RejectedFlashblock(f"{where}.{name}: have {_format_value(have)}, want {_format_value(want)}")


def _format_value(value: object) -> str:
    return f"0x{value.hex()}" if isinstance(value, bytes) else str(value)
