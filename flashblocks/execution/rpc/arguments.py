"""Strict parsers for Ethereum JSON-RPC arguments: block identifiers, call objects, overrides and log filters."""

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.receipt import Log
from flashblocks.execution.primitives.transaction import AccessList, Authorization
from flashblocks.execution.rpc.calls import AccountOverride
from flashblocks.execution.rpc.proofs import STORAGE_KEYS_MAX
from flashblocks.wire.hexadecimal import WireError, to_bytes, to_int

ADDRESSES_PER_FILTER_MAX = 1_000
TOPICS_PER_POSITION_MAX = 1_000
TOPIC_POSITIONS = 4
AUTHORIZATIONS_MAX = 256  # each one costs a signature recovery

TAGS = ("latest", "pending", "safe", "finalized", "earliest")


class BlockId(msgspec.Struct, frozen=True):
    """A block identifier in a request: a tag, a number or a hash. Exactly one field is set."""

    tag: str | None = None
    number: int | None = None
    hash: bytes | None = None


LATEST = BlockId("latest")
PENDING = BlockId("pending")


def parse_block_id(value: Any, default: BlockId = LATEST) -> BlockId:
    """Parse a tag, number, hash or EIP-1898 object; None gives `default`. Raises WireError."""
    if value is None:
        return default
    if isinstance(value, dict):
        if value.get("blockHash") is not None:
            return BlockId(hash=to_bytes(value["blockHash"], 32, "blockHash"))
        return parse_block_id(value.get("blockNumber"), default)
    if isinstance(value, str) and value in TAGS:
        return BlockId(value)
    if isinstance(value, str) and len(value) == 66:
        return BlockId(hash=to_bytes(value, 32, "block hash"))
    return BlockId(number=to_int(value, "block number"))


def parse_address(value: Any, name: str = "address") -> bytes:
    """Parse a 20-byte hex address. Raises WireError."""
    return to_bytes(value, 20, name)


def parse_slot(value: Any) -> int:
    """Parse a storage key of up to 32 bytes of hex, including short forms. Raises WireError."""
    if not isinstance(value, str) or not value.startswith("0x") or len(value) > 66:
        raise WireError("storage slot: expected up to 32 bytes of hex")
    return to_int(value, "storage slot") if len(value) > 2 else 0


def parse_slots(value: Any) -> list[int]:
    """Parse an array of storage keys. Raises WireError."""
    if not isinstance(value, list):
        raise WireError("storage keys: expected an array")
    return [parse_slot(key) for key in value]


def parse_proof_keys(value: Any) -> list[tuple[str, int]]:
    """Parse eth_getProof's storage keys into (key as echoed in the response, slot) pairs. Raises WireError."""
    value = [] if value is None else value
    positions = parse_slots(value)
    if len(positions) > STORAGE_KEYS_MAX:
        raise WireError(f"too many storage keys: have {len(positions)}, at most {STORAGE_KEYS_MAX}")
    # geth echoes a full 32-byte key as given, and a shorter one as a quantity.
    return [(key.lower() if len(key) == 66 else hex(at), at) for key, at in zip(value, positions, strict=True)]


def parse_call_arguments(value: Any) -> dict[str, Any]:
    """Parse a call object (`from`, `to`, `data`, …) into keyword arguments for `calls.call`. Raises WireError."""
    if not isinstance(value, dict):
        raise WireError("call: expected an object")
    arguments: dict[str, Any] = {}
    if value.get("from") is not None:
        arguments["sender"] = parse_address(value["from"], "from")
    if value.get("to") is not None:
        arguments["to"] = parse_address(value["to"], "to")
    given = [value[name] for name in ("input", "data") if value.get(name) is not None]
    if len(given) == 2 and given[0] != given[1]:
        raise WireError(
            'both "data" and "input" are set and not equal. Please use "input" to pass transaction call data'
        )
    if given:
        arguments["data"] = to_bytes(given[0], None, "input")
    if value.get("value") is not None:
        arguments["value"] = to_int(value["value"], "value")
    if value.get("gas") is not None:
        arguments["gas"] = to_int(value["gas"], "gas")
    arguments |= _parse_fees(value)
    if value.get("accessList") is not None:
        arguments["access_list"] = _parse_access_list(value["accessList"])
    if value.get("authorizationList") is not None:
        arguments["authorization_list"] = _parse_authorizations(value["authorizationList"])
    return arguments


def _parse_fees(value: dict[str, Any]) -> dict[str, int]:
    """Parse the fee fields into `gas_price` (the fee cap) and, for EIP-1559 fees, `tip` (the priority fee cap).

    gasPrice may accompany an equal maxFeePerGas, because serialized transactions have both and viem sends them back.
    """
    price, max_fee, tip = (value.get(name) for name in ("gasPrice", "maxFeePerGas", "maxPriorityFeePerGas"))
    price = None if price == max_fee else price
    if price is not None:
        if max_fee is not None or tip is not None:
            raise WireError("both gasPrice and (maxFeePerGas or maxPriorityFeePerGas) specified")
        return {"gas_price": to_int(price, "gasPrice")}
    if max_fee is None and tip is None:
        return {}
    return {
        "gas_price": 0 if max_fee is None else to_int(max_fee, "maxFeePerGas"),
        "tip": 0 if tip is None else to_int(tip, "maxPriorityFeePerGas"),
    }


def _parse_authorizations(value: Any) -> tuple[Authorization, ...]:
    if not isinstance(value, list) or not all(isinstance(entry, dict) for entry in value):
        raise WireError("authorizationList: expected an array of objects")
    if len(value) > AUTHORIZATIONS_MAX:
        raise WireError(f"authorizationList: at most {AUTHORIZATIONS_MAX} entries")
    return tuple(
        Authorization(
            to_int(entry.get("chainId"), "chainId"),
            parse_address(entry.get("address"), "authorization address"),
            to_int(entry.get("nonce"), "authorization nonce"),
            to_int(entry.get("v") if entry.get("yParity") is None else entry["yParity"], "yParity"),
            to_int(entry.get("r"), "r"),
            to_int(entry.get("s"), "s"),
        )
        for entry in value
    )


def _parse_access_list(value: Any) -> AccessList:
    if not isinstance(value, list):
        raise WireError("accessList: expected an array")
    entries = []
    for entry in value:
        if not isinstance(entry, dict) or not isinstance(entry.get("storageKeys") or [], list):
            raise WireError("accessList: expected objects with address and storageKeys")
        keys = tuple(parse_slot(key) for key in entry.get("storageKeys") or [])
        entries.append((parse_address(entry.get("address"), "accessList address"), keys))
    return tuple(entries)


def parse_state_overrides(value: Any) -> dict[bytes, AccountOverride] | None:
    """Parse the state override set of eth_call, by address. Raises WireError."""
    if value is None:
        return None
    if not isinstance(value, dict):
        raise WireError("state overrides: expected an object")
    return {parse_address(key, "override address"): _parse_account_override(entry) for key, entry in value.items()}


def _parse_account_override(entry: Any) -> AccountOverride:
    if entry is None:
        return AccountOverride()
    if not isinstance(entry, dict):
        raise WireError("state override: expected an object")
    unknown = set(entry) - {"balance", "nonce", "code", "state", "stateDiff", "movePrecompileToAddress"}
    if unknown:
        raise WireError(f"state override: unknown field {sorted(unknown)[0]}")
    if entry.get("state") is not None and entry.get("stateDiff") is not None:
        raise WireError("account has both 'state' and 'stateDiff'")
    moved = entry.get("movePrecompileToAddress")
    return AccountOverride(
        balance=None if entry.get("balance") is None else to_int(entry["balance"], "balance"),
        nonce=None if entry.get("nonce") is None else to_int(entry["nonce"], "nonce"),
        code=None if entry.get("code") is None else to_bytes(entry["code"], None, "code"),
        move_precompile_to=None if moved is None else parse_address(moved, "movePrecompileToAddress"),
        state=_parse_storage_override(entry.get("state")),
        state_diff=_parse_storage_override(entry.get("stateDiff")),
    )


def _parse_storage_override(value: Any) -> dict[int, int] | None:
    if value is None:
        return None
    if not isinstance(value, dict):
        raise WireError("state override: expected an object that maps slots to values")
    return {parse_slot(key): parse_slot(word) for key, word in value.items()}


class BlockOverride(msgspec.Struct, frozen=True):
    """Overrides of a call's block environment: `Header` fields by name, and the blob base fee."""

    header: dict[str, Any]
    blob_base_fee: int | None = None


_BLOCK_FIELDS: dict[str, tuple[tuple[str, ...], Callable[[Any], Any]]] = {
    # The specification's name, then the alias that alloy or Erigon uses.
    "number": (("number", "blockNumber"), to_int),
    "timestamp": (("time", "timestamp"), to_int),
    "gas_limit": (("gasLimit",), to_int),
    "fee_recipient": (("feeRecipient", "coinbase"), parse_address),
    "prev_randao": (("prevRandao", "random"), lambda value: to_bytes(value, 32, "prevRandao")),
    "base_fee_per_gas": (("baseFeePerGas", "baseFee"), to_int),
    "blob_base_fee": (("blobBaseFee",), to_int),
    "difficulty": (("difficulty",), to_int),
}


def parse_block_override(value: Any) -> BlockOverride:
    """Parse the block overrides of eth_call, eth_simulateV1 and similar methods. Raises WireError.

    As in geth, `difficulty` is accepted but has no effect, because proof-of-stake blocks have none.
    """
    if value is None:
        return BlockOverride({})
    if not isinstance(value, dict):
        raise WireError("block overrides: expected an object")
    given = {name: each for name, each in value.items() if each is not None}
    fields = {}
    for field, (names, read) in _BLOCK_FIELDS.items():
        values = [given.pop(name) for name in names if name in given]
        if len(values) > 1:
            raise WireError(f"block overrides: {names[0]} and {names[1]} are aliases; set only one")
        if values:
            fields[field] = read(values[0])
    if given:
        raise WireError(f"block overrides: {next(iter(given))} is not supported")
    fields.pop("difficulty", None)
    return BlockOverride(fields, fields.pop("blob_base_fee", None))


class LogFilter(msgspec.Struct, frozen=True):
    """A filter of eth_getLogs or eth_subscribe("logs"): empty addresses match all, None in topics matches any."""

    from_block: BlockId = LATEST
    to_block: BlockId = LATEST
    block_hash: bytes | None = None
    addresses: frozenset[bytes] = frozenset()
    topics: tuple[frozenset[bytes] | None, ...] = ()

    def matches(self, log: Log) -> bool:
        """Return whether a log matches the filter's addresses and topics."""
        if self.addresses and log.address not in self.addresses:
            return False
        if not self.topics:
            return True
        if len(self.topics) > len(log.topics):
            return False
        for wanted, topic in zip(self.topics, log.topics, strict=False):  # `all` would take three times as long
            if wanted is not None and topic not in wanted:
                return False
        return True

    def covers(self, number: int, block_hash: bytes) -> bool:
        """Return whether a new block is within the filter's range. A bound given as a tag is open."""
        if self.block_hash is not None:
            return self.block_hash == block_hash
        first = self.from_block.number
        last = self.to_block.number
        return (first is None or first <= number) and (last is None or number <= last)

    def check_range(self) -> None:
        """Raise WireError with geth's message if no new block can be within the range."""
        first = self.from_block
        last = self.to_block
        if last.number is not None:
            fits = first.tag == "earliest" or (first.number is not None and first.number <= last.number)
        else:
            fits = last == PENDING or (last == LATEST and first != PENDING)
        if not fits:
            raise WireError("invalid block range params")

    def may_match(self, bloom: bytes) -> bool:
        """Return whether a block with this logs bloom may contain a matching log."""
        bits = int.from_bytes(bloom, "big")
        groups: list[frozenset[bytes] | None] = [self.addresses or None, *self.topics]
        return bits != 0 and all(group is None or any(_in_bloom(bits, entry) for entry in group) for group in groups)


def _in_bloom(bits: int, entry: bytes) -> bool:
    h = keccak256(entry)
    wanted = 1 << ((h[0] << 8 | h[1]) & 2047) | 1 << ((h[2] << 8 | h[3]) & 2047) | 1 << ((h[4] << 8 | h[5]) & 2047)
    return bits & wanted == wanted


def parse_log_filter(value: Any) -> LogFilter:
    """Parse a log filter object. Raises WireError."""
    if value is None:
        return LogFilter()
    if not isinstance(value, dict):
        raise WireError("filter: expected an object")
    block_hash = value.get("blockHash")
    if block_hash is not None and (value.get("fromBlock") is not None or value.get("toBlock") is not None):
        raise WireError("cannot specify both BlockHash and FromBlock/ToBlock, choose one or the other")
    first = parse_block_id(value.get("fromBlock"))
    return LogFilter(
        first,
        parse_block_id(value.get("toBlock"), PENDING if first == PENDING else LATEST),
        None if block_hash is None else to_bytes(block_hash, 32, "blockHash"),
        _parse_addresses(value.get("address")),
        _parse_topics(value.get("topics")),
    )


def _parse_addresses(value: Any) -> frozenset[bytes]:
    if value is None:
        return frozenset()
    listed: Sequence[Any] = value if isinstance(value, list) else [value]
    if len(listed) > ADDRESSES_PER_FILTER_MAX:
        raise WireError(f"filter: at most {ADDRESSES_PER_FILTER_MAX} addresses")
    return frozenset(parse_address(each) for each in listed)


def _parse_topics(value: Any) -> tuple[frozenset[bytes] | None, ...]:
    if value is None:
        return ()
    if not isinstance(value, list) or len(value) > TOPIC_POSITIONS:
        raise WireError("filter: exceed max topics")
    return tuple(_parse_topic_position(position) for position in value)


def _parse_topic_position(position: Any) -> frozenset[bytes] | None:
    if position is None:
        return None
    listed: Sequence[Any] = position if isinstance(position, list) else [position]
    if len(listed) > TOPICS_PER_POSITION_MAX:
        raise WireError(f"filter: at most {TOPICS_PER_POSITION_MAX} topics in one position")
    if not listed or None in listed:
        return None
    return frozenset(to_bytes(each, 32, "topic") for each in listed)
