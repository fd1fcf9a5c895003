"""The JSON-RPC requests that fetch the forked block's state, and the parsers for their responses.

Four methods suffice, and every endpoint supports them. The calls of one round go into as few batches as the endpoint
accepts.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from flashblocks.execution.state.block_state import BLOCK_HASH_WINDOW_BLOCKS, HISTORY_ADDRESS, HISTORY_RING
from flashblocks.execution.state.fork_import import FetchedAccount, FetchedState
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int

ACCOUNT_METHODS: Final = ("eth_getBalance", "eth_getTransactionCount", "eth_getCode")
SLOT_METHOD: Final = "eth_getStorageAt"
VALUES_PER_PROOF_MAX: Final = 100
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
    """One JSON-RPC call. `subject` tells its creator what the result belongs to, and is not sent."""

    method: str
    params: list[Any]
    subject: Any = None


class BlockRef(msgspec.Struct, frozen=True):
    """The number and hash of the block whose state is fetched."""

    number: int
    hash: bytes

    def block_parameter(self, *, by_hash: bool) -> Any:
        """Return the block parameter for a state read. A hash (EIP-1898) is immune to reorgs and lagging nodes."""
        return {"blockHash": data(self.hash)} if by_hash else quantity(self.number)


class StateAnswers:
    """Collects the values of some keys from answers that arrive in any order and from any endpoint."""

    def __init__(self, keys: Iterable[StateKey]) -> None:
        self._missing = dict.fromkeys(
            (key, method) for key in keys for method in (ACCOUNT_METHODS if key.slot is None else (SLOT_METHOD,))
        )
        self._accounts: dict[bytes, dict[str, Any]] = {}
        self._complete = FetchedState({}, {})

    @property
    def remaining(self) -> int:
        """The number of missing balances, nonces, codes and slots."""
        return len(self._missing)

    def requests(self, block: Any, *, proofs: bool = False) -> list[RpcRequest]:
        """Return the requests for what is missing: three per account and one per slot.

        With `proofs`, an account and its slots take one request, plus one for its code. That suits endpoints without
        batching.
        """
        requests = []
        proven: dict[bytes, list[tuple[StateKey, str]]] = {}
        for key, method in self._missing:
            if proofs and method != "eth_getCode":
                proven.setdefault(key.address, []).append((key, method))
            else:
                requests.append(RpcRequest(method, [data(key.address), *_slot_words([key]), block], [(key, method)]))
        for address, values in proven.items():
            for at in range(0, len(values), VALUES_PER_PROOF_MAX):
                part = values[at : at + VALUES_PER_PROOF_MAX]
                words = _slot_words(key for key, _ in part)
                requests.insert(0, RpcRequest("eth_getProof", [data(address), words, block], part))
        return requests

    def accept(self, request: RpcRequest, result: Any) -> None:
        """Keep the result of one of `requests`. Raises WireError if it is null or malformed."""
        results = _proof_values(request.subject, result) if request.method == "eth_getProof" else [result]
        try:
            values = [_PARSERS[method](one) for (_, method), one in zip(request.subject, results, strict=True)]
        except WireError:  # its message may quote the result, and that may quote the API key
            raise WireError(f"the result of {request.method} is {'null' if result is None else 'malformed'}") from None
        for (key, method), value in zip(request.subject, values, strict=True):
            del self._missing[key, method]
            if key.slot is not None:
                self._complete.slots.setdefault(key.address, {})[key.slot.to_bytes(32, "big")] = value
                continue
            fields = self._accounts.setdefault(key.address, {})
            fields[method] = value
            if len(fields) == len(ACCOUNT_METHODS):
                balance, nonce, code = (fields[name] for name in ACCOUNT_METHODS)
                self._complete.accounts[key.address] = FetchedAccount(nonce, balance, code)

    def take_complete(self) -> FetchedState:
        """Return the accounts and slots that were completed since the last call."""
        complete = self._complete
        self._complete = FetchedState({}, {})
        return complete


def _slot_words(keys: Iterable[StateKey]) -> list[str]:
    return [data(key.slot.to_bytes(32, "big")) for key in keys if key.slot is not None]


def _proof_values(wanted: Sequence[tuple[StateKey, str]], proof: Any) -> list[Any]:
    """Return what the basic methods would have returned for each wanted value."""
    try:
        slots = iter(proof["storageProof"])
        return [
            next(slots)["value"]
            if method == SLOT_METHOD
            else proof["balance" if method == "eth_getBalance" else "nonce"]
            for _, method in wanted
        ]
    except KeyError, TypeError, StopIteration:
        raise WireError("the result of eth_getProof is incomplete") from None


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


def parse_ancestor(request: RpcRequest, block: Any) -> dict[bytes, bytes]:
    """Parse the result of one of `ancestor_requests` into two slots of `ancestor_hash_keys`. Raises WireError."""
    if not isinstance(block, dict):
        raise WireError("an ancestor of the forked block is missing")
    number = to_int(request.params[0])
    names = ((number, "hash"), (number - 1, "parentHash"))
    return {history_slot(position): to_bytes(block.get(name), 32, name).lstrip(b"\0") for position, name in names}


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
    except WireError, KeyError, TypeError, AttributeError:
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


def _parse_code(value: Any) -> bytes:
    code = to_bytes(value, None, "code")
    if len(code) > CODE_BYTES_MAX:
        raise WireError(f"code has more than {CODE_BYTES_MAX} bytes")
    return code


_PARSERS: Final[dict[str, Callable[[Any], Any]]] = {
    "eth_getBalance": lambda value: _minimal_bytes(to_int(value, "balance")),
    "eth_getTransactionCount": lambda value: to_int(value, "nonce", 64),
    "eth_getCode": _parse_code,
    SLOT_METHOD: lambda value: _minimal_bytes(_parse_word(value)),
}
