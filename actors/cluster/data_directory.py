"""What a cluster keeps on disk beyond one run: the genesis, the secrets, the logs, each component's own directory."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import orjson

from flashblocks.actors.cluster.endpoints import read_generated_accounts
from flashblocks.actors.cluster.plan import (
    GENESIS_FILE,
    JWT_FILE,
    LOG_DIRECTORY,
    RAFT_PASSWORD_FILE,
    ClusterOptions,
    OptionsError,
)
from flashblocks.actors.component.chain_files import CHAIN_FILE, RUN_ID_BYTES
from flashblocks.actors.external.programs import L1_CHAIN_FILE, ROLLUP_FILE
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis_files import (
    activation_time,
    check_genesis,
    plan_chain_start,
    read_alloc,
    read_genesis,
    with_alloc,
    with_upgrades,
)
from flashblocks.execution.state.world import Account
from flashblocks.l1.headers import chain_config
from flashblocks.wire.files import FileError, read_json

SECRET_BYTES = 32
PRIVATE_MODE = 0o600


class CustomGenesis(msgspec.Struct, frozen=True):
    """What the operator brings: a whole genesis, and accounts to put into it or into ours."""

    genesis: dict[str, Any] | None = None
    alloc: dict[str, dict[str, Any]] | None = None


class ChainMismatch(Exception):
    """The data directory holds another chain than the options ask for."""


def read_custom_genesis(genesis: Path | None, alloc: Path | None) -> CustomGenesis | None:
    """The files of `--genesis` and `--alloc`; None without any. Raises `OptionsError` for one that is none."""
    if genesis is None and alloc is None:
        return None
    return CustomGenesis(
        _read_option_file("--genesis", genesis, check_genesis), _read_option_file("--alloc", alloc, read_alloc)
    )


def _read_option_file(option: str, path: Path | None, check: Callable[[Any], dict[str, Any]]) -> dict[str, Any] | None:
    try:
        return None if path is None else check(read_json(path))
    except OSError as error:
        raise OptionsError(f"{option} {path}: {error.strerror}") from None
    except FileError as error:
        raise OptionsError(f"{option} {error}") from None
    except ValueError as error:
        raise OptionsError(f"{option} {path}: {error}") from None


def prepare_data_directory(
    data_dir: Path, options: ClusterOptions, now: int, custom: CustomGenesis | None = None
) -> dict[str, Any]:
    """Fill *data_dir* with what it lacks; returns what ``chain.json`` says of its chain: id, genesis hash, ….

    The genesis is the one that lies there, else the operator's *own*, else one made with the time *now* (whole
    seconds). Its block stays as it is afterwards. What an earlier release did not write yet is added.
    Raises `ChainMismatch` when the directory holds another chain, `OptionsError` for a genesis that is none; then
    nothing was written.
    """
    chain, files = _existing_chain(data_dir, options, now, custom) or _new_chain(data_dir, options, now, custom)
    (data_dir / LOG_DIRECTORY).mkdir(parents=True, exist_ok=True)
    write_secret(data_dir / JWT_FILE)
    write_secret(data_dir / RAFT_PASSWORD_FILE)
    _write_json_files(data_dir, files)
    return chain


def check_chain(data_dir: Path, options: ClusterOptions) -> bool:
    """Whether *data_dir* holds a chain that `prepare` takes as it is; quick, nothing is written.

    Raises `ChainMismatch` where it is one of another id or block time.
    """
    path = data_dir / CHAIN_FILE
    if not path.exists():
        return not (data_dir / GENESIS_FILE).exists()
    chain = read_json(path)
    for key, value in {"chain_id": options.chain_id, "block_time_s": options.block_time_s}.items():
        if chain[key] != value:
            raise ChainMismatch(f"{data_dir} holds a chain with {key} {chain[key]}, not {value}")
    return (data_dir / ROLLUP_FILE).exists()


_ChainFiles = tuple[dict[str, Any], dict[str, Any]]
"""What chain.json says, and the files to write, chain.json last: name → JSON value."""


def _existing_chain(
    data_dir: Path, options: ClusterOptions, now: int, custom: CustomGenesis | None
) -> _ChainFiles | None:
    """The chain that the directory holds, which may only get a day for newer rules; None where it holds none."""
    if not (data_dir / CHAIN_FILE).exists():
        return None
    check_chain(data_dir, options)
    genesis = read_genesis(data_dir / GENESIS_FILE)
    if custom is not None:
        _check_same_genesis(data_dir, genesis, _requested_genesis(custom, options, int(genesis["timestamp"], 0)))
    changed = _with_rewind_config(_with_rescheduled_upgrades(data_dir, genesis, options.upgrades, now), options)
    block_time_s = options.slow_block_time_s
    files = (
        {GENESIS_FILE: changed, ROLLUP_FILE: build_rollup_config(changed, block_time_s)} if changed != genesis else {}
    )
    if not (data_dir / ROLLUP_FILE).exists():  # an earlier release did not write it
        files |= _external_config_files(changed, block_time_s)
    return read_json(data_dir / CHAIN_FILE), files


def _new_chain(data_dir: Path, options: ClusterOptions, now: int, custom: CustomGenesis | None) -> _ChainFiles:
    path = data_dir / GENESIS_FILE
    existing = read_genesis(path) if path.exists() else None  # the operator's own
    if existing is None:
        genesis = _requested_genesis(custom or CustomGenesis(), options, now)
    else:
        genesis = existing
        if custom is not None:
            _check_same_genesis(data_dir, existing, _requested_genesis(custom, options, int(existing["timestamp"], 0)))
    if options.single_flashblock_blocks:
        genesis = _with_upgrades(genesis, {"denim": 0})
    genesis = _with_rewind_config(_with_upgrades(genesis, options.upgrades), options)
    first = plan_chain_start(genesis, now, options.slow_block_time_s)
    spec, block, state = _load_genesis(first.genesis)
    if spec.chain_id != options.chain_id:
        raise ChainMismatch(f"the genesis has chain_id {spec.chain_id}, not {options.chain_id}")
    accounts = read_generated_accounts(data_dir) or TEST_ACCOUNTS
    chain = {
        "chain_id": spec.chain_id,
        "block_time_s": options.block_time_s,
        "begins_at": first.begins_at,
        "genesis_hash": "0x" + block.header.hash.hex(),
        "run": secrets.token_hex(RUN_ID_BYTES),  # the same genesis may begin two chains
        **({"genesis_number": block.header.number} if block.header.number else {}),
        "funded": [
            "0x" + account.address.hex() for account in accounts if _is_funded_eoa(state.account(account.address))
        ],
        **_fork_metadata(path, first.genesis),
    }
    files = {GENESIS_FILE: first.genesis} if first.genesis != existing else {}
    return chain, files | _external_config_files(first.genesis, options.slow_block_time_s) | {CHAIN_FILE: chain}


def _fork_metadata(path: Path, genesis: dict[str, Any]) -> dict[str, Any]:
    """Which block the chain goes on from, and where what was read of it is kept."""
    if "forked" not in genesis:
        return {}
    from flashblocks.actors.fork.endpoints import display_names
    from flashblocks.actors.fork.reader import read_fork_file

    file = read_fork_file(str(path))
    if file is None:
        return {}
    return {"forked": {**genesis["forked"], "endpoints": display_names(file.urls), "directory": file.directory}}


def _is_funded_eoa(account: Account | None) -> bool:
    """Whether it has money, and does what its key says: on a live chain strangers may have put code on it."""
    return account is not None and account.balance > 0 and not account.code.raw


def _development_genesis(options: ClusterOptions, timestamp: int) -> dict[str, Any]:
    """One whose blocks can hold the largest transaction, also after they have become ten times as many."""
    from flashblocks.execution.block.genesis import DENIM_GAS_LIMIT, default_genesis
    from flashblocks.wire.base_time import GAS_LIMIT_DIVISOR

    gas_limit = DENIM_GAS_LIMIT * GAS_LIMIT_DIVISOR if "denim" in options.upgrades else None
    return default_genesis(
        chain_id=options.chain_id,
        timestamp=timestamp,
        gas_limit=gas_limit,
        jovian_time=0,
        karst_time=0,
        denim_time=0 if options.single_flashblock_blocks else None,
    )


def schedule_upgrades(data_dir: Path, upgrades: Mapping[str, int], block_time_s: int, now: int) -> None:
    """Have the chain there change its rules at these times; what is started from now on knows of it.

    Raises `ChainMismatch` where that was decided before, and the chain has changed already.
    """
    genesis = read_genesis(data_dir / GENESIS_FILE)
    changed = _with_rescheduled_upgrades(data_dir, genesis, upgrades, now)
    if changed != genesis:
        _write_json_files(data_dir, {GENESIS_FILE: changed, ROLLUP_FILE: build_rollup_config(changed, block_time_s)})


def _with_rescheduled_upgrades(
    data_dir: Path, genesis: dict[str, Any], upgrades: Mapping[str, int], now: int
) -> dict[str, Any]:
    for fork, wanted in upgrades.items():
        existing = activation_time(genesis, fork)
        if existing is not None and existing != wanted and existing <= now:
            since = f"{now - existing} s ago" if existing else "with its first block"
            raise ChainMismatch(f"--upgrade {fork}: {data_dir} holds a chain that changed to {fork} {since}")
    return _with_upgrades(genesis, upgrades)


def _with_upgrades(genesis: dict[str, Any], upgrades: Mapping[str, int]) -> dict[str, Any]:
    try:
        return with_upgrades(genesis, upgrades) if upgrades else genesis
    except ValueError as error:
        raise ChainMismatch(f"--upgrade: {error}") from None


def _with_rewind_config(genesis: dict[str, Any], options: ClusterOptions) -> dict[str, Any]:
    """A chain that is taken back goes on at today's time; where blocks share a second, everybody has to know that."""
    return {**genesis, "config": {**genesis["config"], "skipsLostTime": True}} if options.rewindable else genesis


def _requested_genesis(custom: CustomGenesis, options: ClusterOptions, timestamp: int) -> dict[str, Any]:
    """The genesis that the options describe."""
    genesis = custom.genesis or _development_genesis(options, timestamp)
    return genesis if custom.alloc is None else with_alloc(genesis, custom.alloc)


def _load_genesis(genesis: dict[str, Any]) -> Any:
    from flashblocks.execution.block.genesis import load_genesis

    try:
        return load_genesis(genesis)
    except (KeyError, TypeError, ValueError) as error:
        raise OptionsError(f"the genesis: {error}") from None


def _check_same_genesis(data_dir: Path, existing: dict[str, Any], wanted: dict[str, Any]) -> None:
    found, expected = (_load_genesis(genesis)[1].header.hash.hex() for genesis in (existing, wanted))
    if found != expected:
        raise ChainMismatch(f"{data_dir} holds a chain of genesis 0x{found}, not 0x{expected}")


def _external_config_files(genesis: dict[str, Any], block_time_s: int) -> dict[str, Any]:
    """What programs that are not ours want to be told of the chain."""
    return {L1_CHAIN_FILE: chain_config(), ROLLUP_FILE: build_rollup_config(genesis, block_time_s)}


def _write_json_files(data_dir: Path, files: Mapping[str, Any]) -> None:
    for name, content in files.items():
        write_atomically(data_dir / name, orjson.dumps(content, option=orjson.OPT_INDENT_2))


def build_rollup_config(genesis: dict[str, Any], block_time_s: int) -> dict[str, Any]:
    """The chain's rollup.json: what an op-node that is not ours wants to be told of it."""
    from flashblocks.execution.block.genesis import load_genesis
    from flashblocks.l1.headers import SEED
    from flashblocks.op_node.l1 import SimulatedL1, read_origin
    from flashblocks.op_node.rollup import rollup_config_from_genesis

    _, block, _ = load_genesis(genesis)
    l1 = SimulatedL1(SEED.encode(), block.header.timestamp, origin=read_origin(genesis))
    return rollup_config_from_genesis(genesis, block.header.hash, l1.first_block.id, block_time_s).to_json()


def write_secret(path: Path) -> None:
    """A file of fresh random hex digits that only its owner can read, unless it exists."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, PRIVATE_MODE)
    except FileExistsError:
        return
    with os.fdopen(descriptor, "w") as file:
        file.write(secrets.token_hex(SECRET_BYTES))


def write_atomically(path: Path, content: bytes) -> None:
    """Readers see the old file or the new one, never half of either."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    temporary.write_bytes(content)
    os.replace(temporary, path)


def write_private(path: Path, content: bytes) -> None:
    """Put *content* at *path* at once, never readable by anybody else."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}.{secrets.token_hex(4)}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, PRIVATE_MODE)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
    os.replace(temporary, path)
