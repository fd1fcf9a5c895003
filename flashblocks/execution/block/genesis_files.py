"""Read user-supplied genesis and account files, as written by op-deployer, geth, reth, Foundry and anvil."""

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY as BASE_TIME
from flashblocks.wire.files import parse_json, parse_uint, parse_unix_seconds, read_json

UPGRADES: Final = ("jovian", "karst", "lagoon", "denim")
"""The forks that a running chain can still activate, in order. Lagoon and Denim exclude each other."""

_CONFIG_NUMBER = re.compile("chainId|terminalTotalDifficulty|eip1559.*|(?!skipsLostTime).*(Block|Time)")
_HEADER_NUMBERS = (
    "timestamp", "gasLimit", "nonce", "difficulty", "number", "gasUsed", "baseFeePerGas", "excessBlobGas",
    "blobGasUsed",
)  # fmt: skip
_HEADER_BYTES = {"extraData": None, "mixHash": 32, "parentHash": 32, "coinbase": 20}


class ChainStart(msgspec.Struct, frozen=True):
    """A genesis that is ready to start a chain, and the Unix time from which its blocks are scheduled."""

    genesis: dict[str, Any]
    begins_at: int


def read_genesis(path: Path | str, *, with_state: bool = True) -> dict[str, Any]:
    """Read and normalize a genesis file (see `check_genesis`). Raises ValueError or OSError."""
    try:
        return check_genesis(read_json(path), with_state=with_state)
    except ValueError as error:
        raise ValueError(str(error) if str(error).startswith(str(path)) else f"{path}: {error}") from None


def check_genesis(genesis: Any, *, with_state: bool = True) -> dict[str, Any]:
    """Validate a parsed genesis and return it with every value in geth's notation.

    Components that execute no blocks pass `with_state=False`, which makes `alloc` optional.

    Raises:
        ValueError: Naming the missing or invalid field.
    """
    if not isinstance(genesis, dict):
        raise ValueError("a genesis file must contain one JSON object")
    needed = ("config", "alloc", "gasLimit") if with_state and "forked" not in genesis else ("config", "gasLimit")
    missing = [name for name in needed if not genesis.get(name)]
    if missing and genesis.get("stateHash"):
        raise ValueError("the genesis has only a stateHash; provide one that lists its accounts in alloc")
    if missing:
        raise ValueError(f"not a genesis file: {' and '.join(missing)} missing")
    normalized = {
        name: _normalize_quantity(genesis[name], name) for name in _HEADER_NUMBERS if genesis.get(name) is not None
    }
    parse_unix_seconds(genesis.get("timestamp") or 0, "timestamp")
    for name, length in _HEADER_BYTES.items():
        if genesis.get(name) is not None:
            normalized[name] = _check_hex_bytes(genesis[name], name, length)
    return {
        **genesis,
        **normalized,
        "config": _normalize_config(genesis["config"]),
        "alloc": _normalize_accounts(genesis.get("alloc") or {}, "alloc"),
    }


def read_alloc(document: Any) -> dict[str, dict[str, Any]]:
    """Return accounts by address from Foundry's `vm.dumpState`, anvil's `--dump-state`, a geth dump or a genesis.

    The JSON-RPC response of a dump method is accepted too; `anvil_dumpState` returns the same data packed as hex.

    Raises:
        ValueError: If the document has none of these formats.
    """
    if isinstance(document, dict) and "result" in document:
        document = document["result"]
    if isinstance(document, str) and (packed := re.fullmatch("0x((?:[0-9a-fA-F]{2})+)", document.strip())):
        document = parse_json(bytes.fromhex(packed[1]), "the hex-encoded state dump")
    if isinstance(document, dict):
        for name in ("accounts", "alloc"):
            if isinstance(document.get(name), dict):
                document = document[name]
                break
    if not isinstance(document, dict) or not document or not all(map(_is_address, document)):
        raise ValueError("no accounts by address found; expected {address: {balance, nonce, code, storage}}")
    return {_normalize_address(address): account for address, account in _normalize_accounts(document, "").items()}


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


def _normalize_config(config: Any) -> dict[str, Any]:
    """Convert the numeric fields of a chain config to integers; some tools write them as strings."""
    if not isinstance(config, dict):
        raise ValueError("config: expected an object")
    numbers: dict[str, Any] = {
        name: parse_uint(value, f"config.{name}")
        for name, value in config.items()
        if value is not None and _CONFIG_NUMBER.fullmatch(name)
    }
    if config.get("optimism"):
        numbers["optimism"] = _normalize_config(config["optimism"])
    if config.get("base"):
        numbers["base"] = {name: parse_uint(value, f"config.base.{name}") for name, value in config["base"].items()}
    return {**config, **numbers}


def _normalize_accounts(alloc: Any, json_path: str) -> dict[str, dict[str, Any]]:
    if not isinstance(alloc, dict):
        raise ValueError(f"{json_path}: expected an object")
    return {
        address: _normalize_account(address, account, f"{json_path}.{address}".lstrip("."))
        for address, account in alloc.items()
    }


def _normalize_account(address: str, account: Any, json_path: str) -> dict[str, Any]:
    if not _is_address(address) or not isinstance(account, dict):
        raise ValueError(f"{json_path}: expected {{address: {{balance, nonce, code, storage}}}}")
    normalizers: dict[str, Callable[[Any, str], Any]] = {
        "balance": _normalize_quantity,
        "nonce": _normalize_quantity,
        "code": _check_hex_bytes,
        "storage": _normalize_storage,
    }
    return account | {
        name: normalizers[name](account[name], f"{json_path}.{name}") for name in normalizers if account.get(name)
    }


def _normalize_storage(slots: Any, json_path: str) -> dict[str, str]:
    if not isinstance(slots, dict):
        raise ValueError(f"{json_path}: expected an object")
    return {
        _normalize_word(slot, json_path): _normalize_word(value, f"{json_path}.{slot}") for slot, value in slots.items()
    }


def _normalize_word(value: Any, json_path: str) -> str:
    """Normalize a storage key or value: keep hex strings, and convert numbers to hex."""
    if isinstance(value, str) and re.fullmatch("(0x)?[0-9a-fA-F]{0,64}", value):
        return value
    return _normalize_quantity(value, json_path)


def _normalize_quantity(value: Any, json_path: str) -> str:
    """Return a number as a hex quantity; a value that is already hex is unchanged."""
    number = parse_uint(value, json_path)
    return value if isinstance(value, str) and value[:2] == "0x" else hex(number)


def _check_hex_bytes(value: Any, json_path: str, length: int | None = None) -> str:
    if not isinstance(value, str) or not re.fullmatch("(0x)?[0-9a-fA-F]*", value):
        raise ValueError(f"{json_path}: expected hexadecimal digits")
    if length is not None and len(value.removeprefix("0x")) > 2 * length:
        raise ValueError(f"{json_path}: expected at most {length} bytes")
    return value


def _is_address(text: str) -> bool:
    return re.fullmatch("(0x|0X)?[0-9a-fA-F]{40}", text) is not None


def _normalize_address(address: str) -> str:
    return "0x" + address[-40:].lower()


def _parse_int(value: int | str) -> int:
    return int(value, 0) if isinstance(value, str) else value
