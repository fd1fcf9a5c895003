"""The JSON-RPC requests that fetch the forked block's state, and the parsers for their responses.

Four methods suffice, and every endpoint supports them. The calls of one round go into as few batches as the endpoint
accepts.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from flashblocks.execution.state.block_state import BLOCK_HASH_WINDOW_BLOCKS, HISTORY_ADDRESS, HISTORY_RING
from flashblocks.execution.state.fork_import import FetchedAccount, FetchedState
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int

ACCOUNT_METHODS: Final = ("eth_getBalance", "eth_getTransactionCount", "eth_getCode")
IMPLEMENTATION_SLOT: Final = 0x360894A13BA1A3210667C828492DB98DCA3E2076CC3735A920A3CA505D382BBC
"""The EIP-1967 slot that holds a proxy's implementation address."""
CODE_BYTES_MAX: Final = 64 * 1024


class StateKey(NamedTuple):
    """An account, or one of its slots."""

    address: bytes
    slot: int | None = None


def with_likely_keys(missing: Iterable[StateKey], guessed: Iterable[StateKey] = ()) -> list[StateKey]:
    """Return the missing and guessed keys, plus each missing account's proxy slot, which is often needed next."""
    keys = dict.fromkeys(missing)
    keys |= {StateKey(key.address, IMPLEMENTATION_SLOT): None for key in keys if key.slot is None}
    return list(keys | dict.fromkeys(guessed))


class RpcRequest(NamedTuple):
    """One JSON-RPC call."""

    method: str
    params: list[Any]


class BlockRef(msgspec.Struct, frozen=True):
    """The number and hash of the block whose state is fetched."""

    number: int
    hash: bytes

    def block_parameter(self, *, by_hash: bool) -> Any:
        """Return the block parameter for a state read. A hash (EIP-1898) is immune to reorgs and lagging nodes."""
        return {"blockHash": data(self.hash)} if by_hash else quantity(self.number)


def state_requests(keys: Iterable[StateKey], pin: BlockRef, *, by_hash: bool, proofs: bool = False) -> list[RpcRequest]:
    """Return the requests that fetch these keys: three per account and one per slot.

    If the block is named by number, the first request checks that the endpoint has the same block there. With `proofs`,
    an account with all its slots takes one request, plus one for its code. That suits endpoints without batching.
    """
    name = pin.block_parameter(by_hash=by_hash)
    requests = [] if by_hash else [RpcRequest("eth_getBlockByNumber", [name, False])]
    if proofs:
        for address, (slots, with_account) in _by_account(keys).items():
            words = [data(slot.to_bytes(32, "big")) for slot in slots]
            requests.append(RpcRequest("eth_getProof", [data(address), words, name]))
            if with_account:
                requests.append(RpcRequest("eth_getCode", [data(address), name]))
        return requests
    for address, slot in keys:
        if slot is None:
            requests += [RpcRequest(method, [data(address), name]) for method in ACCOUNT_METHODS]
        else:
            requests.append(RpcRequest("eth_getStorageAt", [data(address), data(slot.to_bytes(32, "big")), name]))
    return requests


def _by_account(keys: Iterable[StateKey]) -> dict[bytes, tuple[list[int], bool]]:
    """Group keys by address: the requested slots, and whether the account itself is requested."""
    found: dict[bytes, tuple[list[int], bool]] = {}
    for address, slot in keys:
        slots, with_account = found.get(address, ([], False))
        found[address] = (slots, True) if slot is None else ([*slots, slot], with_account)
    return found


def parse_state_responses(
    keys: Iterable[StateKey], pin: BlockRef, responses: Sequence[Any], *, by_hash: bool, proofs: bool = False
) -> FetchedState:
    """Parse the results of `state_requests`, in the same order. Raises WireError if they are malformed."""
    rest = iter(responses)
    if not by_hash:
        block = next(rest)
        found = block.get("hash") if isinstance(block, dict) else None
        if found != data(pin.hash):
            raise BlockHashMismatch(f"the endpoint has a different block at number {pin.number}")
    accounts: dict[bytes, FetchedAccount] = {}
    slots: dict[bytes, dict[bytes, bytes]] = {}
    if proofs:
        for address, (wanted, with_account) in _by_account(keys).items():
            proof = next(rest)
            try:
                values = [each["value"] for each in proof["storageProof"]]
                if with_account:
                    accounts[address] = _parse_account(address, proof["balance"], proof["nonce"], next(rest))
            except (KeyError, TypeError):
                raise ProofUnavailable(f"the endpoint returned no proof for {data(address)}") from None
            if len(values) != len(wanted):
                raise ProofUnavailable(
                    f"the proof for {data(address)} has {len(values)} slots instead of {len(wanted)}"
                )
            for position, value in zip(wanted, values, strict=True):
                slots.setdefault(address, {})[position.to_bytes(32, "big")] = _minimal_bytes(_parse_word(value))
        return FetchedState(accounts, slots)
    for address, slot in keys:
        if slot is None:
            balance, nonce, code = (next(rest) for _ in ACCOUNT_METHODS)
            accounts[address] = _parse_account(address, balance, nonce, code)
        else:
            slots.setdefault(address, {})[slot.to_bytes(32, "big")] = _minimal_bytes(_parse_word(next(rest)))
    return FetchedState(accounts, slots)


def _parse_account(address: bytes, balance: Any, nonce: Any, code: Any) -> FetchedAccount:
    found = FetchedAccount(
        to_int(nonce, "nonce", 64), _minimal_bytes(to_int(balance, "balance")), to_bytes(code, None, "code")
    )
    if len(found.code) > CODE_BYTES_MAX:
        raise WireError(f"code of {data(address)}: more than {CODE_BYTES_MAX} bytes")
    return found


class BlockHashMismatch(WireError):
    """An endpoint queried by block number has a different block there (another branch), or none yet."""


class ProofUnavailable(WireError):
    """The endpoint has no usable `eth_getProof` for this block. The basic methods return the same values."""


def history_slot(number: int) -> bytes:
    """Return the slot in which the history contract stores this block's hash (EIP-2935, since Isthmus)."""
    return (number % HISTORY_RING).to_bytes(32, "big")


def ancestor_hash_keys(pin: BlockRef) -> list[StateKey]:
    """Return the history contract's slots for the blocks that BLOCKHASH reaches from the pinned block."""
    numbers = range(max(0, pin.number - BLOCK_HASH_WINDOW_BLOCKS), pin.number)
    return [StateKey(HISTORY_ADDRESS, int.from_bytes(history_slot(number), "big")) for number in numbers]


def ancestor_requests(pin: BlockRef) -> list[RpcRequest]:
    """Return the requests for the ancestor hashes: every second block, since each also names its parent."""
    numbers = range(pin.number - 1, max(-1, pin.number - BLOCK_HASH_WINDOW_BLOCKS - 1), -2)
    return [RpcRequest("eth_getBlockByNumber", [quantity(number), False]) for number in numbers]


def parse_ancestor_responses(responses: Iterable[Any]) -> FetchedState:
    """Parse the ancestor blocks into the slots of `ancestor_hash_keys`. Raises WireError."""
    slots: dict[bytes, bytes] = {}
    for block in responses:
        if not isinstance(block, dict):
            raise WireError("the endpoint is missing an ancestor of the forked block")
        number = to_int(block.get("number"), "number")
        for position, name in ((number, "hash"), (number - 1, "parentHash")):
            slots[history_slot(position)] = to_bytes(block.get(name), 32, name).lstrip(b"\0")
    return FetchedState({}, {HISTORY_ADDRESS: slots})


def access_hint_request(method: str, transaction: dict[str, Any], pin: BlockRef, *, by_hash: bool) -> RpcRequest:
    """Return a request for the state that a transaction touches. It is only a hint: the endpoint's state is older."""
    more = [{"tracer": "prestateTracer"}] if method == "debug_traceCall" else []
    return RpcRequest(method, [transaction, pin.block_parameter(by_hash=by_hash), *more])


def parse_access_hint(response: Any) -> list[StateKey]:
    """Return the keys in an access list or a prestateTracer result, or no keys if the response is malformed."""
    keys = []
    try:
        if "accessList" in response:
            touched = [(entry["address"], entry["storageKeys"]) for entry in response["accessList"]]
        else:
            touched = [(account, state.get("storage") or ()) for account, state in response.items()]
        for account, slots in touched:
            address = to_bytes(account, 20, "address")
            keys.append(StateKey(address))
            keys += [StateKey(address, int.from_bytes(to_bytes(slot, 32, "slot"), "big")) for slot in slots]
    except (WireError, KeyError, TypeError, AttributeError):
        return []
    return keys


def _parse_word(value: Any) -> int:
    """Parse a 32-byte storage word. Some endpoints omit leading zeros."""
    raw = to_bytes(value if not isinstance(value, str) or len(value) % 2 == 0 else "0x0" + value[2:], None, "slot")
    if len(raw) > 32:
        raise WireError(f"storage value has {len(raw)} bytes, expected at most 32")
    return int.from_bytes(raw, "big")


def _minimal_bytes(number: int) -> bytes:
    return number.to_bytes(32, "big").lstrip(b"\0")
