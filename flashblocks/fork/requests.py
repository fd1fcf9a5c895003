"""What to ask an endpoint for parts of the forked block's state, and what its answers say.

Four methods are enough, which every endpoint has. All of a round go into as few requests as the endpoint takes.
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
"""EIP-1967."""
CODE_BYTES_MAX: Final = 64 * 1024


class StateKey(NamedTuple):
    """An account, or one of its slots."""

    address: bytes
    slot: int | None = None


def with_likely_keys(missing: Iterable[StateKey], guessed: Iterable[StateKey] = ()) -> list[StateKey]:
    """These, and what comes next in most cases: where a contract is a proxy, the one behind it."""
    keys = dict.fromkeys(missing)
    keys |= {StateKey(key.address, IMPLEMENTATION_SLOT): None for key in keys if key.slot is None}
    return list(keys | dict.fromkeys(guessed))


class RpcRequest(NamedTuple):
    """One JSON-RPC call."""

    method: str
    params: list[Any]


class BlockRef(msgspec.Struct, frozen=True):
    """The block whose state is read."""

    number: int
    hash: bytes

    def block_parameter(self, *, by_hash: bool) -> Any:
        """As the last parameter of a reading method: by hash (EIP-1898), which no reorg and no lagging node changes."""
        return {"blockHash": data(self.hash)} if by_hash else quantity(self.number)


def state_requests(keys: Iterable[StateKey], pin: BlockRef, *, by_hash: bool, proofs: bool = False) -> list[RpcRequest]:
    """What has to be asked for these: three calls an account, one a slot.

    By number, the first one asks whether the endpoint has the same block there. With *proofs* it is one call for an
    account with all its slots, and one for its code: for an endpoint that takes one call a request.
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
    """Each account's slots, and whether the account itself is wanted."""
    found: dict[bytes, tuple[list[int], bool]] = {}
    for address, slot in keys:
        slots, with_account = found.get(address, ([], False))
        found[address] = (slots, True) if slot is None else ([*slots, slot], with_account)
    return found


def parse_state_responses(
    keys: Iterable[StateKey], pin: BlockRef, responses: Sequence[Any], *, by_hash: bool, proofs: bool = False
) -> FetchedState:
    """The results of `questions`, in their order, as parts; raises WireError for what they cannot be."""
    rest = iter(responses)
    if not by_hash:
        block = next(rest)
        found = block.get("hash") if isinstance(block, dict) else None
        if found != data(pin.hash):
            raise BlockHashMismatch(f"block {pin.number} is another one there")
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
                raise ProofUnavailable(f"no proof of {data(address)}") from None
            if len(values) != len(wanted):
                raise ProofUnavailable(f"{len(values)} slots of {data(address)} instead of {len(wanted)}")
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
    """An endpoint that is asked by number has another block there: one of another branch, or none yet."""


class ProofUnavailable(WireError):
    """The endpoint has no usable `eth_getProof` for this block; the plain methods tell the same."""


def history_slot(number: int) -> bytes:
    """Where the chain itself keeps the hash of that block, since Isthmus (EIP-2935)."""
    return (number % HISTORY_RING).to_bytes(32, "big")


def ancestor_hash_keys(pin: BlockRef) -> list[StateKey]:
    """The slots with the hashes of the blocks that BLOCKHASH reaches from the pinned one."""
    numbers = range(max(0, pin.number - BLOCK_HASH_WINDOW_BLOCKS), pin.number)
    return [StateKey(HISTORY_ADDRESS, int.from_bytes(history_slot(number), "big")) for number in numbers]


def ancestor_requests(pin: BlockRef) -> list[RpcRequest]:
    """What to ask for `ancestors`: every second block, which tells its own hash and its parent's."""
    numbers = range(pin.number - 1, max(-1, pin.number - BLOCK_HASH_WINDOW_BLOCKS - 1), -2)
    return [RpcRequest("eth_getBlockByNumber", [quantity(number), False]) for number in numbers]


def parse_ancestor_responses(responses: Iterable[Any]) -> FetchedState:
    """Their hashes as `ancestors`; raises WireError."""
    slots: dict[bytes, bytes] = {}
    for block in responses:
        if not isinstance(block, dict):
            raise WireError("a block before the forked one is not there")
        number = to_int(block.get("number"), "number")
        for position, name in ((number, "hash"), (number - 1, "parentHash")):
            slots[history_slot(position)] = to_bytes(block.get(name), 32, name).lstrip(b"\0")
    return FetchedState({}, {HISTORY_ADDRESS: slots})


def access_hint_request(method: str, transaction: dict[str, Any], pin: BlockRef, *, by_hash: bool) -> RpcRequest:
    """What a transaction would touch, by the endpoint's own word: a hint, as its state is older than ours."""
    more = [{"tracer": "prestateTracer"}] if method == "debug_traceCall" else []
    return RpcRequest(method, [transaction, pin.block_parameter(by_hash=by_hash), *more])


def parse_access_hint(response: Any) -> list[StateKey]:
    """The keys of an access list, or of what prestateTracer answers; none where the answer is something else."""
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
    """A storage word: 32 bytes, though some endpoints leave zeros out."""
    raw = to_bytes(value if not isinstance(value, str) or len(value) % 2 == 0 else "0x0" + value[2:], None, "slot")
    if len(raw) > 32:
        raise WireError(f"slot: {len(raw)} bytes")
    return int.from_bytes(raw, "big")


def _minimal_bytes(number: int) -> bytes:
    return number.to_bytes(32, "big").lstrip(b"\0")
