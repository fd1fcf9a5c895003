"""The names of anvil's and Hardhat's test methods, and why a chain rejects those that it does not serve."""

from typing import Final

NEEDS_DEV_CHAIN: Final = "needs a development chain: flashblocks up --dev"
NOT_REWINDABLE: Final = "this chain cannot be rewound; to use snapshots, start it with: flashblocks up --dev"
NONCE_TOO_LOW: Final = "a nonce cannot be lowered, or a transaction could be included twice; use evm_revert"

_TEST_PREFIXES = ("anvil_", "hardhat_", "evm_", "tenderly_")
_HARDHAT_NAMES = (
    "addBalance", "autoImpersonateAccount", "dealERC20", "dropAllTransactions", "dropTransaction", "dumpState",
    "getAutomine", "impersonateAccount", "loadState", "metadata", "mine", "reset", "setBalance", "setCode",
    "setCoinbase", "setLoggingEnabled", "setMinGasPrice", "setNextBlockBaseFeePerGas", "setNonce", "setStorageAt",
    "stopImpersonatingAccount",
)  # fmt: skip
_EVM_NAMES = (
    "increaseTime", "mine_detailed", "revert", "setAutomine", "setBlockGasLimit", "setIntervalMining",
    "setNextBlockTimestamp", "setTime", "snapshot",
)  # fmt: skip
ALIASES: Final[dict[str, str]] = {
    **{f"hardhat_{name}": f"anvil_{name}" for name in _HARDHAT_NAMES},
    **{f"anvil_{name}": f"evm_{name}" for name in _EVM_NAMES},
    "anvil_setERC20Balance": "anvil_dealERC20",
    "evm_setAccountNonce": "anvil_setNonce",
    "evm_setAccountBalance": "anvil_setBalance",
    "evm_setAccountCode": "anvil_setCode",
    "tenderly_addBalance": "anvil_addBalance",
    "tenderly_setBalance": "anvil_setBalance",
}
"""Maps each other name of a method to the name under which it is registered."""

_STATE_EDITS = ("anvil_dealERC20", "anvil_setCode", "anvil_setERC20Allowance", "anvil_setStorageAt")
DEV_ONLY_METHODS: Final = (
    *_STATE_EDITS,
    "anvil_dropAllTransactions",
    "anvil_dropTransaction",
    "anvil_dumpState",
    "anvil_removePoolTransactions",
    "eth_sendUnsignedTransaction",
    "evm_increaseTime",
    "evm_setNextBlockTimestamp",
    "evm_setTime",
)

UNSUPPORTED_METHODS: Final[dict[str, str]] = {
    **dict.fromkeys(
        ("evm_setIntervalMining", "anvil_getIntervalMining"),
        "blocks are produced at a fixed interval (flashblocks up --block-time) and include transactions automatically",
    ),
    **dict.fromkeys(
        ("anvil_setBlockTimestampInterval", "anvil_removeBlockTimestampInterval"),
        "timestamps follow the clock; use evm_setNextBlockTimestamp, or anvil_mine with an interval",
    ),
    "evm_mine_detailed": "use evm_mine, then eth_getBlockByNumber",
    **dict.fromkeys(
        ("anvil_setNextBlockBaseFeePerGas", "anvil_setMinGasPrice", "evm_setBlockGasLimit"),
        "fees and limits follow from the genesis: flashblocks up --genesis FILE",
    ),
    **dict.fromkeys(
        ("anvil_setCoinbase", "hardhat_setPrevRandao"),
        "the OP Stack fixes this header field; for calls, use the block overrides of eth_call",
    ),
    "anvil_getGenesisTime": "read the first block's timestamp with eth_getBlockByNumber",
    "hardhat_intervalMine": "use evm_mine, which seals a block",
    **dict.fromkeys(
        ("anvil_getBlobByHash", "anvil_getBlobsByTransactionHash"),
        "an OP chain has no blob transactions; test them on anvil",
    ),
    **dict.fromkeys(
        ("hardhat_addCompilationResult", "hardhat_getStackTraceFailuresCount"),
        "Solidity stack traces are not supported; use debug_traceTransaction, or eth_call for the revert reason",
    ),
    "anvil_setChainId": "the chain id is set at the start: flashblocks up --chain-id ID",
    "anvil_setRpcUrl": "a fork's endpoint is set at the start: flashblocks up --fork URL",
    "anvil_loadState": "a chain cannot replace its history; start a new one: flashblocks up --alloc FILE",
    "anvil_impersonateSignature": "signatures are always verified; use anvil_impersonateAccount",
    **dict.fromkeys(("anvil_rollback", "anvil_reorg"), "use evm_snapshot and evm_revert (flashblocks up --dev)"),
    **dict.fromkeys(
        ("base_meterBundle", "base_meterBlockByHash", "base_meterBlockByNumber", "base_meteredPriorityFeePerGas"),
        "metering is not supported; use eth_simulateV1 for a transaction's gas, eth_maxPriorityFeePerGas for the "
        "tip it needs, and flashblocks replay for a block's execution time",
    ),
}
"""Maps each method that no chain supports to a one-sentence explanation with an alternative."""

_REASONS = dict.fromkeys(DEV_ONLY_METHODS, f"this method {NEEDS_DEV_CHAIN}") | UNSUPPORTED_METHODS
_REASONS |= dict.fromkeys(_STATE_EDITS, f"this method {NEEDS_DEV_CHAIN}, without external execution clients")
REJECTIONS: Final = _REASONS | {alias: _REASONS[name] for alias, name in ALIASES.items() if name in _REASONS}
"""Maps a method, under each of its names, to the reason that a node without a handler for it gives."""


def not_found_hint(method: str) -> str:
    """Return the text that follows "method not found" for a test method, and an empty string for any other."""
    if method in REJECTIONS:
        return f"; {REJECTIONS[method]}"
    if method.startswith(("ots_", "erigon_")):
        return "; explorer APIs are not supported"
    return "; a fork of this chain may support it: anvil --fork-url" if method.startswith(_TEST_PREFIXES) else ""
