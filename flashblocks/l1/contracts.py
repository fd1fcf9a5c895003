"""Simulation of the two L1 contracts that a rollup reads: OptimismPortal (deposits) and SystemConfig."""

from typing import Any, Final

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import parse_alloc_account
from flashblocks.execution.primitives.keccak import hashed_address, keccak256
from flashblocks.execution.primitives.receipt import Log
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.world import WorldState
from flashblocks.l1.headers import DEPOSIT_CONTRACT, GAS_FIXED, GAS_PER_BYTE, SYSTEM_CONFIG_CONTRACT

UNSAFE_BLOCK_SIGNER_SLOT: Final = "0x65a7ed542fb37fe237fdfbdd70b31598523fe5b32879e307bae27a0bd9581c08"
UNSAFE_BLOCK_SIGNER: Final = TEST_ACCOUNTS[1].address
DEPOSIT_EVENT_TOPIC: Final = keccak256(b"TransactionDeposited(address,address,uint256,bytes)")
DEPOSIT_SELECTOR: Final = keccak256(b"depositTransaction(address,uint256,uint64,bool,bytes)")[:4]
RECEIVE_GAS: Final = 100_000
"""L2 gas limit of the deposit created by a plain transfer to the portal."""
DEPOSITS_GAS_MAX: Final = 20_000_000
"""Total deposit gas per L1 block. The portal accepts no more, because one L2 block must hold all these deposits."""
DEPOSIT_BYTES_MAX: Final = 120_000
WORD: Final = 32


def deposit_log(transaction: Transaction, gas_left: int = DEPOSITS_GAS_MAX) -> Log | None:
    """Return the deposit event of a transaction to the portal, minting its value. Return None if it reverts."""
    sender = transaction.sender
    minted = transaction.value
    if not transaction.data and gas_left >= RECEIVE_GAS:
        return encode_deposit_log(sender, sender, minted, minted, RECEIVE_GAS, b"")
    words = transaction.data[4:]
    selector = transaction.data[:4]
    if selector != DEPOSIT_SELECTOR or len(words) < 6 * WORD:
        return None
    to, value, gas, creates, offset = (int.from_bytes(words[at : at + WORD], "big") for at in range(0, 5 * WORD, WORD))
    if offset != 5 * WORD:
        return None
    length = int.from_bytes(words[offset : offset + WORD], "big")
    data = words[offset + WORD : offset + WORD + length]
    is_accepted = GAS_FIXED + GAS_PER_BYTE * length <= gas <= gas_left and length <= DEPOSIT_BYTES_MAX
    if len(data) != length or not is_accepted or (creates and to):
        return None
    return encode_deposit_log(sender, None if creates else to.to_bytes(20, "big"), minted, value, gas, data)


def encode_deposit_log(sender: bytes, to: bytes | None, mint: int, value: int, gas: int, data: bytes) -> Log:
    """Encode the event TransactionDeposited(from, to, version 0, opaqueData) (OP specs, protocol/deposits)."""
    opaque = (
        mint.to_bytes(WORD, "big") + value.to_bytes(WORD, "big") + gas.to_bytes(8, "big") + bytes((to is None,)) + data
    )
    padded = opaque.ljust(-(-len(opaque) // WORD) * WORD, b"\0")
    encoded = WORD.to_bytes(WORD, "big") + len(opaque).to_bytes(WORD, "big") + padded
    topics = (DEPOSIT_EVENT_TOPIC, sender.rjust(WORD, b"\0"), (to or bytes(20)).rjust(WORD, b"\0"), bytes(WORD))
    return Log(DEPOSIT_CONTRACT, topics, encoded)


def deposit_gas_limit(log: Log) -> int:
    """Return the L2 gas limit in a deposit event."""
    return int.from_bytes(log.data[4 * WORD : 4 * WORD + 8], "big")


def genesis_state() -> WorldState:
    """Return the L1 state, which never changes: both contracts, with the unsafe block signer set in SystemConfig."""
    signer = "0x" + UNSAFE_BLOCK_SIGNER.rjust(WORD, b"\0").hex()
    stop: dict[str, Any] = {"balance": "0x0", "code": "0x00"}
    accounts = {
        DEPOSIT_CONTRACT: stop,
        SYSTEM_CONFIG_CONTRACT: {**stop, "storage": {UNSAFE_BLOCK_SIGNER_SLOT: signer}},
    }
    return WorldState().with_accounts(
        {hashed_address(key): parse_alloc_account(entry) for key, entry in accounts.items()}
    )
