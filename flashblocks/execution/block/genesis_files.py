"""Read user-supplied genesis and account files, as written by op-deployer, geth, reth, Foundry and anvil.

As in geth, keys match in any case, a null field is absent, an empty number is zero, and unknown keys have no effect.
Release 0.1.0 matched keys exactly; the chains that it created are still read that way, which keeps their hashes.
"""

import logging
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final

import msgspec

from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY as BASE_TIME
from flashblocks.wire.files import parse_json, parse_uint, parse_unix_seconds, read_json, with_canonical_keys
from flashblocks.wire.genesis_outline import read_json_outline
from flashblocks.wire.named_values import unique_dict

UPGRADES: Final = ("jovian", "karst", "lagoon", "denim")
"""The forks that a running chain can still activate, in order. Lagoon and Denim exclude each other."""

GENESIS_FORMAT: Final = {"genesis_format": 2}
"""The entry of a cluster's chain.json that says that its genesis is read by geth's rules."""
GETH_DEFAULT_GAS_LIMIT: Final = 4_712_388
"""What geth uses if a genesis has a gas limit of zero."""
UNKNOWN_KEYS_NAMED_MAX: Final = 10
TYPO_SIMILARITY_MIN: Final = 0.8

_CONFIG_NUMBER = re.compile("(terminalTotalDifficulty|.*Block)|chainId|eip1559.*|(?!skipsLostTime).*Time")
"""Matches the numeric fields of a chain config. Those in the group may exceed 64 bits."""
_CONFIG_KEYS = (
    "chainId", "terminalTotalDifficulty", "holoceneTime", "isthmusTime", "jovianTime", "osakaTime", "karstTime",
    "lagoonTime", "skipsLostTime", "devChain", "base", "optimism", "eip1559Elasticity", "eip1559Denominator",
    "eip1559DenominatorCanyon",
)  # fmt: skip
_HEADER_BITS = {
    "timestamp": 64, "gasLimit": 64, "nonce": 64, "difficulty": 256, "number": 64, "gasUsed": 64,
    "baseFeePerGas": 256, "excessBlobGas": 64, "blobGasUsed": 64,
}  # fmt: skip
_HEADER_BYTES = {"extraData": None, "mixHash": 32, "parentHash": 32, "coinbase": 20}
_GENESIS_KEYS = ("config", "alloc", "stateHash", *_HEADER_BITS, *_HEADER_BYTES)
_ACCOUNT_FIELDS = ("balance", "nonce", "code", "storage")
_ACCOUNT_KEYS = frozenset((*_ACCOUNT_FIELDS, "part", "secretKey", "root", "codeHash", "address", "key"))
"""`part` marks partial storage in the genesis of a fork. The rest are in geth's files and dumps, and have no effect."""
_ADDRESS = re.compile("(0x|0X)?[0-9a-fA-F]{40}")
_HEX_BYTES = re.compile("(?:0x|0X)?([0-9a-fA-F]*)")
_WORD = re.compile("(0x)?[0-9a-fA-F]{0,64}")


class ChainStart(msgspec.Struct, frozen=True):
    """A genesis that is ready to start a chain, and the Unix time from which its blocks are scheduled."""

    genesis: dict[str, Any]
    begins_at: int


def read_genesis(path: Path | str, *, with_state: bool = True) -> dict[str, Any]:
    """Read and normalize a genesis file (see `check_genesis`). Raises ValueError or OSError."""
    try:
        document = read_json(path) if with_state else read_json_outline(path)
        return check_genesis(document, with_state=with_state, legacy=is_legacy_genesis(path))
    except ValueError as error:
        raise ValueError(str(error) if str(error).startswith(str(path)) else f"{path}: {error}") from None


def is_legacy_genesis(path: Path | str) -> bool:
    """Return whether the genesis at `path` belongs to a data directory that release 0.1.0 created."""
    try:
        chain = read_json(Path(path).with_name("chain.json"))
    except OSError, ValueError:
        return False
    # A chain.json written by hand for a single component has no `funded`.
    return isinstance(chain, dict) and "funded" in chain and chain.keys().isdisjoint(GENESIS_FORMAT)


def check_genesis(document: Any, *, with_state: bool = True, legacy: bool = False) -> dict[str, Any]:
    """Validate a parsed genesis and return it with every key and value in geth's notation.

    Args:
        with_state: False for components that execute no blocks. The `alloc` is then neither needed nor returned.
        legacy: Read it as release 0.1.0 did; see `is_legacy_genesis`.

    Raises:
        ValueError: Naming the missing or invalid field.
    """
    if not isinstance(document, dict):
        raise ValueError("a genesis file must contain one JSON object")
    genesis = _read_object(document, "", _GENESIS_KEYS, legacy)
    needed = ("config", "alloc", "gasLimit") if with_state and "forked" not in genesis else ("config", "gasLimit")
    if "alloc" in needed and genesis.get("stateHash") and not genesis.get("alloc"):
        raise ValueError("the genesis has only a stateHash; provide one that lists its accounts in alloc")
    if missing := [name for name in needed if name not in genesis]:
        raise ValueError(f"not a genesis file: {' and '.join(missing)} missing")
    genesis.setdefault("timestamp", "0x0")
    for name, bits in _HEADER_BITS.items():
        if name in genesis:
            genesis[name] = _normalize_quantity(genesis[name], name, bits)
    parse_unix_seconds(genesis["timestamp"], "timestamp")
    if not legacy and not int(genesis["gasLimit"], 16):
        genesis["gasLimit"] = hex(GETH_DEFAULT_GAS_LIMIT)
    for name, length in _HEADER_BYTES.items():
        if name in genesis:
            genesis[name] = _normalize_bytes(genesis[name], name, legacy, length)
    genesis["config"] = _normalize_config(genesis["config"], "config", legacy)
    if "chainId" not in genesis["config"]:
        raise ValueError("config.chainId is missing")
    genesis["alloc"] = _normalize_accounts(genesis.get("alloc", {}), "alloc", legacy) if with_state else {}
    return genesis


def read_alloc(document: Any) -> dict[str, dict[str, Any]]:
    """Return accounts by address from Foundry's `vm.dumpState`, anvil's `--dump-state`, a geth dump or a genesis.

    The JSON-RPC response of a dump method is accepted too; `anvil_dumpState` returns the same data packed as hex.

    Raises:
        ValueError: If the document has none of these formats.
    """
    if isinstance(document, dict) and "result" in document:
        document = document["result"]
    if isinstance(document, str):
        packed = b""
        with suppress(ValueError):
            packed = bytes.fromhex(document.strip().removeprefix("0x"))
        document = packed and parse_json(packed, "the hex-encoded state dump")
    if isinstance(document, dict):
        nested = (value for key, value in document.items() if key.casefold() in ("accounts", "alloc"))
        document = next((value for value in nested if isinstance(value, dict)), document)
    if not isinstance(document, dict) or not any(map(_ADDRESS.fullmatch, document)):
        raise ValueError("no accounts by address found; expected {address: {balance, nonce, code, storage}}")
    accounts = _normalize_accounts(document, "", legacy=False)
    return unique_dict((_normalize_address(address), account) for address, account in accounts.items())


def with_alloc(genesis: dict[str, Any], alloc: Mapping[str, dict[str, Any]]) -> dict[str, Any]:
    """Return the genesis with the accounts of `alloc` added, replacing any at the same address."""
    existing = {_normalize_address(address): account for address, account in genesis["alloc"].items()}
    return {**genesis, "alloc": {**existing, **alloc}}


def plan_chain_start(genesis: dict[str, Any], now: int, block_time_s: int) -> ChainStart:
    """Schedule a chain's first block near `now`, even if its genesis timestamp is years old.

    A genesis from before Isthmus activates Isthmus in that first block, as `--override.isthmus` does. The genesis block
    and its hash do not change.
    """
    genesis_time = _parse_int(genesis.get("timestamp") or 0)
    begins_at = genesis_time + max(0, now - genesis_time) // block_time_s * block_time_s
    isthmus = genesis["config"].get("isthmusTime")
    if isthmus is None or isthmus > begins_at + block_time_s:
        config = {**genesis["config"], "isthmusTime": begins_at + block_time_s}
        genesis = {**genesis, "config": config}
    return ChainStart(genesis, begins_at)


def with_upgrades(genesis: dict[str, Any], upgrades: Mapping[str, int]) -> dict[str, Any]:
    """Return the genesis with forks from `UPGRADES` scheduled at the given Unix times. Its hash does not change.

    Raises:
        ValueError: If a fork would activate before one that it depends on.
    """
    config = dict(genesis["config"])
    for fork, activation_s in upgrades.items():
        if fork == "denim":
            _check_base_time(genesis)
            config["base"] = {**(config.get("base") or {}), "denim": activation_s}
            continue
        config[f"{fork}Time"] = activation_s
        if fork == "karst":
            config["osakaTime"] = activation_s
    changed = {**genesis, "config": config}
    ChainSpec.from_genesis(changed)
    return changed


def activation_time(genesis: Mapping[str, Any], fork: str) -> int | None:
    """Return the Unix time at which a fork from `UPGRADES` activates, or None if it is not scheduled."""
    config = genesis["config"]
    found: int | None = (config.get("base") or {}).get("denim") if fork == "denim" else config.get(f"{fork}Time")
    return found


def _check_base_time(genesis: Mapping[str, Any]) -> None:
    """Raise ValueError unless the genesis has the BaseTime proxy, behind which Denim installs its contract."""
    alloc = {_normalize_address(address): account for address, account in genesis["alloc"].items()}
    if not alloc.get("0x" + BASE_TIME.hex(), {}).get("code"):
        raise ValueError(f"Denim requires the BaseTime proxy at 0x{BASE_TIME.hex()}; the genesis has none")


def _read_object(value: Any, json_path: str, keys: Iterable[str], legacy: bool) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise ValueError(f"{json_path}: expected an object")
    return with_canonical_keys(value, () if legacy else keys)


def _normalize_config(value: Any, json_path: str, legacy: bool) -> dict[str, Any]:
    """Convert the numeric fields of a chain config to integers; some tools write them as strings."""
    config = _read_object(value, json_path, _CONFIG_KEYS, legacy)
    for name, number in config.items():
        if field := _CONFIG_NUMBER.fullmatch(name):
            config[name] = parse_uint(number, f"{json_path}.{name}", 256 if field[1] else 64)
    if config.get("optimism"):
        config["optimism"] = _normalize_config(config["optimism"], f"{json_path}.optimism", legacy)
    if config.get("base"):
        times = _read_object(config["base"], f"{json_path}.base", UPGRADES, legacy)
        config["base"] = {name: parse_uint(time, f"{json_path}.base.{name}", 64) for name, time in times.items()}
    return config


def _normalize_accounts(alloc: Any, json_path: str, legacy: bool) -> dict[str, dict[str, Any]]:
    """Normalize all accounts, and log a warning for each unknown key in them."""
    if not isinstance(alloc, dict):
        raise ValueError(f"{json_path}: expected an object")
    accounts = {}
    unknown_keys: set[str] = set()
    for address, account in alloc.items():
        path = f"{json_path}.{address}".lstrip(".")
        if not _ADDRESS.fullmatch(address):
            raise ValueError(f"{path[:80]}: expected an address of 40 hexadecimal digits")
        if not isinstance(account, dict):
            raise ValueError(f"{path}: expected {{address: {{balance, nonce, code, storage}}}}")
        fields = account
        if not legacy and not _ACCOUNT_KEYS.issuperset(account):
            fields = _without_unknown_keys(with_canonical_keys(account, _ACCOUNT_KEYS), path, unknown_keys)
        accounts[address.replace("0X", "0x")] = _normalize_account(fields, path, legacy)
    return accounts


def _without_unknown_keys(account: dict[str, Any], json_path: str, named: set[str]) -> dict[str, Any]:
    """Drop the unknown keys of an account, warning of those not yet in `named`.

    Raises:
        ValueError: If a key looks like a misspelling of a field that the account lacks.
    """
    for key in account:
        if key in _ACCOUNT_KEYS or key in named or len(named) >= UNKNOWN_KEYS_NAMED_MAX:
            continue
        absent = [name for name in _ACCOUNT_FIELDS if name not in account]
        if meant := get_close_matches(key[:80].casefold(), absent, 1, TYPO_SIMILARITY_MIN):
            raise ValueError(f"{json_path}: unknown key {key!r}; did you mean {meant[0]!r}?")
        named.add(key)
        logging.getLogger(__name__).warning(
            "%s: ignoring the unknown key %.80r; an account has balance, nonce, code and storage", json_path, key
        )
    return {key: value for key, value in account.items() if key in _ACCOUNT_KEYS}


def _normalize_account(account: dict[str, Any], json_path: str, legacy: bool) -> dict[str, Any]:
    normalized: dict[str, Any] = {}
    for name, value in account.items():
        if not value and (legacy or value is not False):
            continue  # zero, empty or null
        if name == "balance":
            normalized[name] = _normalize_quantity(value, f"{json_path}.balance")
        elif name == "nonce":
            normalized[name] = _normalize_quantity(value, f"{json_path}.nonce", 256 if legacy else 64)
        elif name == "code":
            normalized[name] = _normalize_bytes(value, f"{json_path}.code", legacy)
        elif name == "storage":
            normalized[name] = _normalize_storage(value, f"{json_path}.storage")
    # Most accounts need no change, and a million copies would double the memory.
    return account if normalized.items() <= account.items() else account | normalized


def _normalize_storage(slots: Any, json_path: str) -> dict[str, str]:
    if not isinstance(slots, dict):
        raise ValueError(f"{json_path}: expected an object")
    return {
        _normalize_word(slot, json_path): _normalize_word(value, f"{json_path}.{slot}") for slot, value in slots.items()
    }


def _normalize_word(value: Any, json_path: str) -> str:
    """Normalize a storage key or value: keep hex strings, and convert numbers to hex."""
    if isinstance(value, str) and _WORD.fullmatch(value):
        return value
    return _normalize_quantity(value, json_path)


def _normalize_quantity(value: Any, json_path: str, bits: int = 256) -> str:
    """Return a number as a hex quantity; a value that is already hex is unchanged."""
    number = 0 if value == "" else parse_uint(value, json_path, bits)
    return value.rstrip() if isinstance(value, str) and value[:2] == "0x" else hex(number)


def _normalize_bytes(value: Any, json_path: str, legacy: bool, length: int | None = None) -> str:
    found = _HEX_BYTES.fullmatch(value) if isinstance(value, str) else None
    if found is None:
        raise ValueError(f"{json_path}: expected hexadecimal digits")
    digits = len(found[1])
    if not legacy and length is not None and digits != 2 * length:
        raise ValueError(f"{json_path}: expected {length} bytes ({2 * length} hexadecimal digits), got {digits} digits")
    if not legacy and digits % 2:
        raise ValueError(f"{json_path}: expected an even number of hexadecimal digits, got {digits}")
    return found[0].replace("0X", "0x")


def _normalize_address(address: str) -> str:
    return "0x" + address[-40:].lower()


def _parse_int(value: int | str) -> int:
    return int(value, 0) if isinstance(value, str) else value
