"""Development-node methods (anvil, Hardhat) that a real chain cannot support, each with an alternative."""

from typing import Final

DEVELOPMENT_PREFIXES: Final = ("anvil_", "hardhat_", "evm_")
FORK_HINT: Final = "; a fork of this chain may have it: anvil --fork-url"
"""Appended to the "method not found" error of an unlisted method with one of the development prefixes."""

_TIME_HINT = (
    "the time of a block follows from the one before it; a later one is had for calls with block overrides (time) of "
    "eth_call and eth_simulateV1, and for transactions on a fork of this chain: anvil --fork-url"
)
_STATE_HINT = (
    "no transaction can do this to a running chain; begin with it (flashblocks up --alloc FILE), use state overrides "
    "in calls, or a fork of this chain: anvil --fork-url"
)
_MINING_HINT = "blocks come by the clock (flashblocks up --block-time), transactions within a flashblock, unasked"
_FEES_HINT = "fees and limits are those of the genesis: flashblocks up --genesis FILE"
_DROP_HINT = "what waits is dropped with: flashblocks drop HASH"
_REWIND_HINT = "the chain goes back with evm_snapshot and evm_revert, started as: flashblocks up --rewindable"

_METERING_HINT = (
    "nothing is metered here any more; eth_simulateV1 tells the gas of transactions, eth_maxPriorityFeePerGas the tip "
    "that they need, flashblocks replay the time of a block"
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
