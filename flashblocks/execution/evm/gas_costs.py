"""Gas costs of memory and storage, for cases that py-evm's opcodes do not handle or do not report."""

from typing import Any

from eth.exceptions import OutOfGas, WriteProtection

from flashblocks.execution.state.block_state import BlockState

GAS_EXP_BYTE = 50
GAS_LOG_BYTE = 8
GAS_WARM = 100
GAS_COLD_SLOT = 2_100
GAS_COLD_ACCOUNT = 2_600
GAS_SSTORE_SET = 20_000
GAS_SSTORE_RESET = 2_900
GAS_SSTORE_SENTRY = 2_300  # EIP-2200
REFUND_CLEAR = 4_800  # EIP-3529
MEMORY_LIMIT_WORDS = 1 << 26


def expand_memory(gas: int, memory: bytearray, end: int) -> int:
    """Expand memory to `end` bytes and return the gas left (yellow paper, C_mem)."""
    before = (len(memory) + 31) >> 5
    after = (end + 31) >> 5
    if after > MEMORY_LIMIT_WORDS:
        raise OutOfGas("memory")
    gas -= 3 * (after - before) + (after * after >> 9) - (before * before >> 9)
    if gas < 0:
        raise OutOfGas("memory")
    memory.extend(bytes((after << 5) - len(memory)))
    return gas


def sstore(frame: Any, state: BlockState, address: bytes, gas: int, slot: int, new: int) -> int:
    """Execute SSTORE with net gas metering (EIP-2200, 2929, 3529) and return the gas left."""
    if frame.msg.is_static:
        raise WriteProtection("SSTORE in a static context")
    if gas <= GAS_SSTORE_SENTRY:
        raise OutOfGas("SSTORE below the stipend")
    storage_key = (address, slot)
    current = state.get_storage(address, slot)
    refund = 0
    if current == new:
        cost = GAS_WARM
    else:
        original = state.original.get(storage_key)
        if original is None or original == current:
            if current == 0:
                cost = GAS_SSTORE_SET
            else:
                cost = GAS_SSTORE_RESET
                if new == 0:
                    refund = REFUND_CLEAR
        else:
            cost = GAS_WARM
            refund = _refund_of_rewrite(original, current, new)
    if storage_key not in state.warm:
        state.mark_storage_warm(address, slot)
        cost += GAS_COLD_SLOT
    gas -= cost
    if gas < 0:
        raise OutOfGas("sstore")
    if refund:
        frame._gas_meter.gas_refunded += refund
    if current != new:
        state.set_storage(address, slot, new)
    return gas


def _refund_of_rewrite(original: int, current: int, new: int) -> int:
    """Return the EIP-2200 refund for a slot that this transaction has already changed."""
    refund = 0
    if original:
        if current == 0:
            refund -= REFUND_CLEAR
        if new == 0:
            refund += REFUND_CLEAR
    if original == new:
        refund += GAS_SSTORE_SET - GAS_WARM if original == 0 else GAS_SSTORE_RESET - GAS_WARM
    return refund
