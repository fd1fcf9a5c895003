"""Development-node methods (anvil, Hardhat) that a real chain cannot support, each with an alternative."""

from typing import Final

DEVELOPMENT_PREFIXES: Final = ("anvil_", "hardhat_", "evm_")
FORK_HINT: Final = "; a fork of this chain may support it: anvil --fork-url"
"""Appended to the "method not found" error of an unlisted method with one of the development prefixes."""

_TIME_HINT = (
    "a block's timestamp is fixed by its parent's; for calls, use block overrides (time) of eth_call or "
    "eth_simulateV1; for transactions, use a fork of this chain: anvil --fork-url"
)
_STATE_HINT = (
    "no transaction can make this change on a running chain; set it in the genesis (flashblocks up --alloc "
    "FILE), use state overrides in calls, or use a fork of this chain: anvil --fork-url"
)
_MINING_HINT = (
    "blocks are produced at a fixed interval (flashblocks up --block-time) and include transactions automatically"
)
_FEES_HINT = "fees and limits are set in the genesis: flashblocks up --genesis FILE"
_DROP_HINT = "drop a queued transaction with: flashblocks drop HASH"
_REWIND_HINT = "use evm_snapshot and evm_revert on a chain started with: flashblocks up --rewindable"

_METERING_HINT = (
    "metering is not supported; use eth_simulateV1 for a transaction's gas, eth_maxPriorityFeePerGas for the "
    "tip it needs, and flashblocks replay for a block's execution time"
)

UNSUPPORTED_METHODS: Final[dict[str, str]] = {
    **dict.fromkeys(
        (
            "evm_increaseTime",
            "evm_setNextBlockTimestamp",
            "evm_setTime",
            "anvil_increaseTime",
            "anvil_setNextBlockTimestamp",
            "anvil_setTime",
            "anvil_setBlockTimestampInterval",
            "anvil_removeBlockTimestampInterval",
        ),
        _TIME_HINT,
    ),
    **dict.fromkeys(
        (
            "anvil_setCode",
            "hardhat_setCode",
            "anvil_setStorageAt",
            "hardhat_setStorageAt",
            "anvil_dealERC20",
            "anvil_setERC20Allowance",
            "anvil_loadState",
            "hardhat_loadState",
        ),
        _STATE_HINT,
    ),
    **dict.fromkeys(("evm_setIntervalMining", "anvil_setIntervalMining"), _MINING_HINT),
    **dict.fromkeys(
        (
            "anvil_setNextBlockBaseFeePerGas",
            "hardhat_setNextBlockBaseFeePerGas",
            "anvil_setMinGasPrice",
            "hardhat_setMinGasPrice",
            "evm_setBlockGasLimit",
            "anvil_setBlockGasLimit",
            "anvil_setCoinbase",
            "hardhat_setCoinbase",
            "hardhat_setPrevRandao",
            "anvil_setChainId",
        ),
        _FEES_HINT,
    ),
    **dict.fromkeys(("anvil_dropTransaction", "hardhat_dropTransaction", "anvil_dropAllTransactions"), _DROP_HINT),
    **dict.fromkeys(("anvil_rollback", "anvil_reorg"), _REWIND_HINT),
    **dict.fromkeys(
        ("base_meterBundle", "base_meterBlockByHash", "base_meterBlockByNumber", "base_meteredPriorityFeePerGas"),
        _METERING_HINT,
    ),
}
"""Maps each unsupported method to a one-sentence explanation with an alternative."""
