"""System calls at the start of a block, which store the beacon root (EIP-4788) and parent hash (EIP-2935)."""

from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.state.block_state import HISTORY_ADDRESS, HISTORY_RING, BlockState

BEACON_ROOTS_ADDRESS = bytes.fromhex("000f3df6d732807ef1319fb7b8bb8522d0beac02")
BEACON_ROOTS_CODE = bytes.fromhex(
    "3373fffffffffffffffffffffffffffffffffffffffe14604d57602036146024575f5ffd5b5f35801560495762001fff810690815414603c"
    "575f5ffd5b62001fff01545f5260205ff35b5f5ffd5b62001fff42064281555f359062001fff015500"
)
BEACON_ROOTS_RING = 8_191

HISTORY_CODE = bytes.fromhex(
    "3373fffffffffffffffffffffffffffffffffffffffe14604657602036036042575f35600143038111604257611fff81430311604257611f"
    "ff9006545f5260205ff35b5f5ffd5b5f35611fff60014303065500"
)

SYSTEM_ADDRESS = bytes.fromhex("fffffffffffffffffffffffffffffffffffffffe")
SYSTEM_CALL_GAS = 30_000_000

_BEACON_ROOTS_CODE_HASH = keccak256(BEACON_ROOTS_CODE)
_HISTORY_CODE_HASH = keccak256(HISTORY_CODE)


def run_system_calls(state: BlockState, parent_hash: bytes, parent_beacon_root: bytes) -> None:
    """Store the parent beacon root and the parent hash in their system contracts, if these are deployed."""
    timestamp = state.timestamp
    number = state.block_number
    code_hash = state.get_code_hash(BEACON_ROOTS_ADDRESS)
    if code_hash == _BEACON_ROOTS_CODE_HASH:
        slot = timestamp % BEACON_ROOTS_RING
        root = int.from_bytes(parent_beacon_root, "big")
        state.overwrite_storage(BEACON_ROOTS_ADDRESS, slot, timestamp)
        state.overwrite_storage(BEACON_ROOTS_ADDRESS, slot + BEACON_ROOTS_RING, root)
    else:
        _call_system_contract(state, BEACON_ROOTS_ADDRESS, parent_beacon_root)
    if state.environment.rules.isthmus:
        code_hash = state.get_code_hash(HISTORY_ADDRESS)
        if code_hash == _HISTORY_CODE_HASH:
            slot = (number - 1) % HISTORY_RING
            state.overwrite_storage(HISTORY_ADDRESS, slot, int.from_bytes(parent_hash, "big"))
        else:
            _call_system_contract(state, HISTORY_ADDRESS, parent_hash)
    state.end_transaction()


def _call_system_contract(state: BlockState, address: bytes, data: bytes) -> None:
    """Call a system contract in the EVM, for chains with non-canonical code. Do nothing if it has no code."""
    code = state.code_of(address)
    if not code.raw:
        return
    from flashblocks.execution.evm.frame import Message, TransactionContext, frame_class

    state.begin_transaction(frozenset())
    message = Message(SYSTEM_CALL_GAS, address, SYSTEM_ADDRESS, 0, data, code, should_transfer_value=False)
    frame_class(state).apply_message(state, message, TransactionContext(0, SYSTEM_ADDRESS))
