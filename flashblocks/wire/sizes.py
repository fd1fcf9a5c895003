"""The largest valid transaction and block at the default gas limit, and the size limits that follow from them.

Gas bounds a block in three ways. Refunds change none of them, because a refund never exceeds the gas that earned it.

- Transactions: 21,000 gas each, and 10 gas for a zero byte of calldata (EIP-7623).
- Logs: 375 gas each, and 8 gas for a byte of data.
- Both at once: calldata costs only 4 gas a byte in a transaction that spends the other 6 on logs.

The limits of a flashblock are part of the protocol. Every release accepts these sizes, and rejects larger ones.
"""

from typing import Final

MIB: Final = 1024 * 1024

# The largest valid input

DEFAULT_GAS_LIMIT: Final = 140_000_000
TRANSACTION_SIZE_BYTES_MAX: Final = 128 * 1024  # geth: txMaxSize, four slots of 32 KiB
BLOCK_CALLDATA_BYTES_MAX: Final = DEFAULT_GAS_LIMIT // 10
BLOCK_LOGS_MAX: Final = DEFAULT_GAS_LIMIT // 375

# Flashblocks

BODY_SIZE_BYTES_MAX: Final = 8 * MIB
"""A flashblock's body, and also a Raft entry, which has a body or a whole payload."""
ENTRY_OVERHEAD_BYTES_MAX: Final = 16 * 1024
"""What an entry has besides transactions, receipts and balances: header fields and a trace context."""
ENTRY_CONTENT_BYTES_MAX: Final = BODY_SIZE_BYTES_MAX - ENTRY_OVERHEAD_BYTES_MAX
FRAME_SIZE_BYTES_MAX: Final = BODY_SIZE_BYTES_MAX + MIB
JSON_BYTES_MAX: Final = 4 * FRAME_SIZE_BYTES_MAX
"""A flashblock as JSON. Hex doubles its bytes, and a receipt without logs grows most, by a factor of 3.6."""

# Blocks

BLOCK_BYTES_MAX: Final = BLOCK_CALLDATA_BYTES_MAX + MIB
"""The transactions of a block that our builders make, under any gas limit."""
PAYLOAD_JSON_BYTES_MAX: Final = 32 * MIB
"""A request that has the payload of such a block."""
LOG_JSON_BYTES_MIN: Final = 340
LOG_JSON_BYTES_MAX: Final = 420
"""A log without topics and data in a JSON-RPC response. Its position and its block's time vary in length."""
BLOCK_JSON_BYTES_MAX: Final = BLOCK_LOGS_MAX * LOG_JSON_BYTES_MAX
"""A JSON-RPC response about one block. Nothing yields more JSON for its gas than an empty log."""
