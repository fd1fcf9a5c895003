"""A cluster's persistent data directory: genesis, secrets, logs and one subdirectory per component."""

import json
import os
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import orjson

from flashblocks.actors.cluster.generated_accounts import (
    generate_accounts,
    needs_secret_keys,
    read_generated_accounts,
    write_generated_accounts,
)
from flashblocks.actors.cluster.plan import (
    GENESIS_FILE,
    JWT_FILE,
    LOG_DIRECTORY,
    RAFT_PASSWORD_FILE,
    ClusterOptions,
    OptionsError,
)
from flashblocks.actors.component.chain_files import CHAIN_FILE, RUN_ID_BYTES, read_cluster_identity
from flashblocks.actors.external.programs import DEPENDENCY_SET_FILE, L1_CHAIN_FILE, ROLLUP_FILE
from flashblocks.execution.accounts import TEST_ACCOUNTS, FundedAccount
from flashblocks.execution.block.genesis_files import (
    GENESIS_FORMAT,
    activation_time,
    check_genesis,
    plan_chain_start,
    read_alloc,
    read_genesis,
    with_alloc,
    with_upgrades,
)
from flashblocks.execution.chain.store import FORMAT_FILE, Progress, StoreError, check_format
from flashblocks.execution.state.world import Account, WorldState
from flashblocks.l1.headers import chain_config
from flashblocks.wire.chain_identity import IDENTITY_FILE, OtherChainData, check_directory
from flashblocks.wire.durable import make_directory, write_file
from flashblocks.wire.files import FileError, read_json
from flashblocks.wire.genesis_outline import is_large_file

SECRET_BYTES = 32
PRIVATE_DIRECTORY_MODE = 0o700
BACKUP_MANIFEST_FILE = "backup.json"
INCOMPLETE_FILE = "INCOMPLETE"  # marks a directory that a backup or a restore has not finished


class CustomGenesis(msgspec.Struct, frozen=True):
    """Genesis input supplied by the operator: a complete genesis, accounts to add to the genesis, or both."""

    genesis: dict[str, Any] | None = None
    alloc: dict[str, dict[str, Any]] | None = None


class ChainMismatch(Exception):
    """The data directory holds a different chain from the one that the options describe."""


def read_custom_genesis(genesis: Path | None, alloc: Path | None) -> CustomGenesis | None:
    """Read the files given with `--genesis` and `--alloc`; return None if neither is given.

    Raises:
        OptionsError: If a file is unreadable or invalid.
    """
    if genesis is None and alloc is None:
        return None
    return CustomGenesis(
        _read_option_file("--genesis", genesis, check_genesis), _read_option_file("--alloc", alloc, read_alloc)
    )


def _read_option_file(option: str, path: Path | None, check: Callable[[Any], dict[str, Any]]) -> dict[str, Any] | None:
    try:
        # A genesis is read as geth reads it, where the last of a repeated key counts.
        return None if path is None else check(read_json(path, unique_keys=option == "--alloc"))
    except OSError as error:
        raise OptionsError(f"{option} {path}: {error.strerror}") from None
    except FileError as error:
        raise OptionsError(f"{option} {error}") from None
    except ValueError as error:
        raise OptionsError(f"{option} {path}: {error}") from None


def prepare_data_directory(
    data_dir: Path,
    options: ClusterOptions,
    now: int,
    custom: CustomGenesis | None = None,
    progress: Progress = lambda *_: None,
    *,
    is_multi_host: bool = False,
) -> dict[str, Any]:
    """Create the files missing from *data_dir* and return the content of ``chain.json``.

    An existing genesis is reused, and its genesis block never changes. Files that an earlier release did not write are
    added. Nothing is written if an error is raised.

    Args:
        now: Current Unix time in whole seconds; the timestamp of a newly generated genesis.
        custom: The operator's genesis and accounts, used if the directory has no genesis yet.
        progress: Receives (task, done, total) while a large genesis is imported.

    Raises:
        ChainMismatch: If the directory holds a different chain.
        OptionsError: If the genesis is invalid.
    """
    generated = _generate_missing_accounts(data_dir, options, custom, is_multi_host)
    chain, files, imported = _existing_chain(data_dir, options, now, custom) or _new_chain(
        data_dir, options, now, custom, generated or read_generated_accounts(data_dir), progress
    )
    if CHAIN_FILE in files or not (data_dir / DEPENDENCY_SET_FILE).exists():  # without interop, it is the chain alone
        files = {DEPENDENCY_SET_FILE: {"dependencies": {str(chain["chain_id"]): {}}}} | files
    make_directory(data_dir)
    with suppress(OSError):  # the chain runs without logs, and `up` says so
        make_directory(data_dir / LOG_DIRECTORY)
    write_secret(data_dir / JWT_FILE)
    write_secret(data_dir / RAFT_PASSWORD_FILE)
    write_generated_accounts(data_dir, generated)
    _write_json_files(data_dir, files)
    if imported is not None and is_large_file(data_dir / GENESIS_FILE):
        from flashblocks.actors.execution.store.genesis_import import save_genesis_state

        try:
            save_genesis_state(data_dir / GENESIS_FILE, *imported, progress)
        except StoreError as error:
            raise OptionsError(str(error)) from None
    return chain


def _generate_missing_accounts(
    data_dir: Path, options: ClusterOptions, custom: CustomGenesis | None, is_multi_host: bool
) -> tuple[FundedAccount, ...]:
    """Return new accounts if the genesis is yet to be built and needs them. An operator's genesis is never changed."""
    has_genesis = (data_dir / GENESIS_FILE).exists() or (custom is not None and custom.genesis is not None)
    is_for_tests = options.rewindable or options.dev_access == "open"
    is_needed = needs_secret_keys(options.host, is_multi_host=is_multi_host, is_for_tests=is_for_tests)
    # After an interrupted start, other hosts may already have the stored accounts.
    return generate_accounts() if is_needed and not has_genesis and not read_generated_accounts(data_dir) else ()


def check_chain(data_dir: Path, options: ClusterOptions) -> bool:
    """Return whether *data_dir* can be left to the supervisor's `prepare_data_directory` call.

    That is the case if it holds no genesis, or a fully prepared chain. The check is quick and writes nothing.

    Raises:
        ChainMismatch: If the stored chain has a different chain id or block time, or a newer data format, or if
            a component's directory belongs to another chain.
    """
    if reason := describe_needed_restore(data_dir):
        raise ChainMismatch(reason)
    for marker in data_dir.glob(f"*/*/chain/{FORMAT_FILE}"):
        try:
            check_format(marker)
        except StoreError as error:
            raise ChainMismatch(str(error)) from None
    path = data_dir / CHAIN_FILE
    if not path.exists():
        return not (data_dir / GENESIS_FILE).exists()
    try:
        chain = read_json(path)
    except FileError as error:
        raise ChainMismatch(str(error)) from None
    _check_component_directories(data_dir)
    for key, flag in (("chain_id", "--chain-id"), ("block_time_s", "--block-time")):
        if chain[key] != (value := getattr(options, key)):
            raise ChainMismatch(
                f"{data_dir} holds a chain with {key} {chain[key]}, not {value}; "
                f"omit {flag} to continue it, or start a new chain in another --data-dir"
            )
    return (data_dir / ROLLUP_FILE).exists()


def _check_component_directories(data_dir: Path) -> None:
    chain = read_cluster_identity(data_dir)
    raft_log = msgspec.structs.replace(chain, genesis_hash="")  # it may begin at a later block
    try:
        for pattern, identity in (("*/*", chain), ("*/conductor/raft", raft_log)):
            for marker in data_dir.glob(f"{pattern}/{IDENTITY_FILE}"):
                check_directory(marker.parent, identity)
    except OtherChainData as error:
        raise ChainMismatch(str(error)) from None


def describe_needed_restore(data_dir: Path) -> str:
    """Return an error message if *data_dir* is a backup or an interrupted restore, or else an empty string."""
    if (data_dir / BACKUP_MANIFEST_FILE).exists() and not (data_dir / CHAIN_FILE).exists():
        return f"{data_dir} is a backup; make a data directory from it with `flashblocks restore`"
    is_unfinished = (data_dir / INCOMPLETE_FILE).exists()
    return f"the restore into {data_dir} did not finish; run `flashblocks restore` again" if is_unfinished else ""


_ChainFiles = tuple[dict[str, Any], dict[str, Any], tuple[dict[str, Any], WorldState] | None]
"""chain.json, the files to write (name → JSON value, with chain.json last), and a new chain's alloc and state."""


def _existing_chain(
    data_dir: Path, options: ClusterOptions, now: int, custom: CustomGenesis | None
) -> _ChainFiles | None:
    """Load the chain in *data_dir*, applying newly scheduled upgrades; return None if there is no chain."""
    if not (data_dir / CHAIN_FILE).exists():
        return None
    if check_chain(data_dir, options) and custom is None and is_large_file(data_dir / GENESIS_FILE):
        outline = _read_stored_genesis(data_dir, with_state=False)
        if not options.upgrades and _with_relaxed_rules(outline, options) == outline:
            return read_json(data_dir / CHAIN_FILE), {}, None
    genesis = _read_stored_genesis(data_dir)
    _check_same_genesis(data_dir, genesis, custom, options)
    changed = _with_relaxed_rules(_with_rescheduled_upgrades(data_dir, genesis, options.upgrades, now), options)
    block_time_s = options.slow_block_time_s
    files = (
        {GENESIS_FILE: changed, ROLLUP_FILE: build_rollup_config(changed, block_time_s)} if changed != genesis else {}
    )
    if not (data_dir / ROLLUP_FILE).exists():  # missing from data directories of earlier releases
        files |= _external_config_files(changed, block_time_s)
    return read_json(data_dir / CHAIN_FILE), files, None


def _new_chain(
    data_dir: Path,
    options: ClusterOptions,
    now: int,
    custom: CustomGenesis | None,
    generated: Sequence[FundedAccount],
    progress: Progress,
) -> _ChainFiles:
    path = data_dir / GENESIS_FILE
    existing = _read_stored_genesis(data_dir) if path.exists() else None  # placed there by the operator
    if existing is None:
        genesis = _requested_genesis(custom or CustomGenesis(), options, now, generated)
    else:
        genesis = existing
        _check_same_genesis(data_dir, existing, custom, options)
    _check_genesis_rules_stay(genesis, options.upgrades)
    if options.single_flashblock_blocks:
        genesis = _with_upgrades(genesis, {"denim": 0})
    genesis = _with_relaxed_rules(_with_upgrades(genesis, options.upgrades), options)
    first = plan_chain_start(genesis, now, options.slow_block_time_s)
    spec, block, state = _load_genesis(first.genesis, progress)
    if spec.chain_id != options.chain_id:
        raise ChainMismatch(f"the genesis has chain_id {spec.chain_id}, not {options.chain_id}")
    accounts = (*generated, *TEST_ACCOUNTS)
    chain = {
        "chain_id": spec.chain_id,
        "block_time_s": options.block_time_s,
        **GENESIS_FORMAT,
        "begins_at": first.begins_at,
        "genesis_hash": "0x" + block.header.hash.hex(),
        "run": secrets.token_hex(RUN_ID_BYTES),  # distinguishes two chains that start from the same genesis
        **({"genesis_number": block.header.number} if block.header.number else {}),
        "funded": [
            "0x" + account.address.hex() for account in accounts if _is_funded_eoa(state.account(account.address))
        ],
        **_fork_metadata(path, first.genesis),
    }
    files = {GENESIS_FILE: first.genesis} if first.genesis != existing else {}
    files |= _external_config_files(first.genesis, options.slow_block_time_s, state)
    return chain, files | {CHAIN_FILE: chain}, (first.genesis["alloc"], state)


def _check_genesis_rules_stay(genesis: dict[str, Any], upgrades: Mapping[str, int]) -> None:
    """Refuse to postpone Jovian past a genesis block whose `extraData` already has Jovian's format."""
    timestamp = int(genesis["timestamp"], 0)
    jovian = activation_time(genesis, "jovian")
    if jovian is not None and jovian <= timestamp < upgrades.get("jovian", 0):
        raise ChainMismatch(
            "--upgrade jovian: the genesis block already follows Jovian rules; "
            "omit the upgrade, or use a genesis from before Jovian"
        )


def _read_stored_genesis(data_dir: Path, *, with_state: bool = True) -> dict[str, Any]:
    try:
        return read_genesis(data_dir / GENESIS_FILE, with_state=with_state)
    except ValueError as error:
        raise OptionsError(str(error)) from None


def _fork_metadata(path: Path, genesis: dict[str, Any]) -> dict[str, Any]:
    """Return the `forked` entry of chain.json: the fork block, endpoints and cache directory, if any."""
    if "forked" not in genesis:
        return {}
    from flashblocks.actors.fork.endpoints import display_names
    from flashblocks.actors.fork.reader import read_fork_file

    file = read_fork_file(str(path))
    if file is None:
        return {}
    return {"forked": {**genesis["forked"], "endpoints": display_names(file.urls), "directory": file.directory}}


def _is_funded_eoa(account: Account | None) -> bool:
    """Return whether the account has a balance and no code.

    On a live chain, anyone who knows a development key may have put code on its account.
    """
    return account is not None and account.balance > 0 and not account.code.raw


def _development_genesis(options: ClusterOptions, timestamp: int, funded: Sequence[FundedAccount]) -> dict[str, Any]:
    """Build the default genesis, with a gas limit that still fits the largest transaction after Denim.

    Denim produces ten times as many blocks, each with a tenth of the gas. A chain that upgrades to Jovian starts under
    Isthmus rules.
    """
    from flashblocks.execution.block.genesis import DENIM_GAS_LIMIT, default_genesis
    from flashblocks.wire.base_time import GAS_LIMIT_DIVISOR

    gas_limit = DENIM_GAS_LIMIT * GAS_LIMIT_DIVISOR if "denim" in options.upgrades else None
    return default_genesis(
        chain_id=options.chain_id,
        timestamp=timestamp,
        gas_limit=gas_limit,
        funded=[account.address for account in funded],
        jovian_time=options.upgrades.get("jovian", 0),
        karst_time=options.upgrades.get("karst") if "jovian" in options.upgrades else 0,
        denim_time=0 if options.single_flashblock_blocks else None,
    )


def schedule_upgrades(data_dir: Path, upgrades: Mapping[str, int], block_time_s: int, now: int) -> None:
    """Schedule network upgrades for the chain in *data_dir*; components started afterwards use them.

    Args:
        upgrades: Activation times by upgrade name, in Unix seconds.

    Raises:
        ChainMismatch: If an upgrade has already activated at a different time.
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
            since = f"{now - existing} s ago" if existing else "at genesis"
            raise ChainMismatch(f"--upgrade {fork}: the chain in {data_dir} already activated {fork} {since}")
    return _with_upgrades(genesis, upgrades)


def _with_upgrades(genesis: dict[str, Any], upgrades: Mapping[str, int]) -> dict[str, Any]:
    try:
        return with_upgrades(genesis, upgrades) if upgrades else genesis
    except ValueError as error:
        raise ChainMismatch(f"--upgrade: {error}") from None


def _with_relaxed_rules(genesis: dict[str, Any], options: ClusterOptions) -> dict[str, Any]:
    """Set `devChain` and `skipsLostTime` for a development chain, and the latter for 200 ms blocks that skip a gap.

    With `devChain`, blocks may contain state edits; with `skipsLostTime`, the chain resumes at the current time. Every
    node needs the keys to validate those blocks, also in later runs, so they are never removed.
    """
    skips = options.rewindable or (options.skip_gap_before and activation_time(genesis, "denim") is not None)
    keys = {"skipsLostTime": True, **({"devChain": True} if options.rewindable else {})}
    return {**genesis, "config": genesis["config"] | keys} if skips else genesis


def _requested_genesis(
    custom: CustomGenesis, options: ClusterOptions, timestamp: int, generated: Sequence[FundedAccount]
) -> dict[str, Any]:
    """Return the genesis that *custom* and *options* describe. Any *generated* accounts replace anvil's."""
    genesis = custom.genesis or _development_genesis(options, timestamp, generated or TEST_ACCOUNTS)
    return genesis if custom.alloc is None else with_alloc(genesis, custom.alloc)


def _load_genesis(genesis: dict[str, Any], progress: Progress = lambda *_: None) -> Any:
    from flashblocks.execution.block.genesis import build_alloc_state, load_genesis

    try:
        return load_genesis(genesis, build_alloc_state(genesis["alloc"], progress))
    except (KeyError, TypeError, ValueError) as error:
        raise OptionsError(f"invalid genesis: {error}") from None


def _check_same_genesis(
    data_dir: Path, existing: dict[str, Any], custom: CustomGenesis | None, options: ClusterOptions
) -> None:
    if custom is None:
        return
    if jovian := activation_time(existing, "jovian"):  # the generated genesis block depends on it
        options = msgspec.structs.replace(options, upgrades=options.upgrades | {"jovian": jovian})
    wanted = _requested_genesis(custom, options, int(existing["timestamp"], 0), read_generated_accounts(data_dir))
    if existing["alloc"] == wanted["alloc"]:  # a large state takes long to build
        blocks = [_load_genesis({**genesis, "alloc": {}})[1] for genesis in (existing, wanted)]
        if blocks[0] == blocks[1]:
            return
    found, expected = (_load_genesis(genesis)[1].header.hash.hex() for genesis in (existing, wanted))
    if found != expected:
        raise ChainMismatch(f"{data_dir} holds a chain with genesis hash 0x{found}, not 0x{expected}")


def _external_config_files(
    genesis: dict[str, Any], block_time_s: int, state: WorldState | None = None
) -> dict[str, Any]:
    """Return the chain configuration files that external binaries need, by file name."""
    try:
        return {L1_CHAIN_FILE: chain_config(), ROLLUP_FILE: build_rollup_config(genesis, block_time_s, state)}
    except (AttributeError, ValueError, msgspec.ValidationError) as error:
        raise OptionsError(f"invalid genesis: {error}") from None


def _encode_json(content: Any) -> bytes:
    try:
        return orjson.dumps(content, option=orjson.OPT_INDENT_2)
    except TypeError:  # orjson is much faster, but rejects integers above 64 bits and unpaired surrogates
        return json.dumps(content, indent=2).encode()


def _write_json_files(data_dir: Path, files: Mapping[str, Any]) -> None:
    for name, content in files.items():
        write_file(data_dir / name, _encode_json(content))


def build_rollup_config(genesis: dict[str, Any], block_time_s: int, state: WorldState | None = None) -> dict[str, Any]:
    """Build the chain's rollup.json, which an external op-node needs. `state` is that of the genesis, if known."""
    from flashblocks.execution.block.genesis import load_genesis
    from flashblocks.l1.headers import SEED
    from flashblocks.op_node.l1 import SimulatedL1, read_origin
    from flashblocks.op_node.rollup import rollup_config_from_genesis

    _, block, _ = load_genesis(genesis, state)
    l1 = SimulatedL1(SEED.encode(), block.header.timestamp, origin=read_origin(genesis))
    return rollup_config_from_genesis(genesis, block.header.hash, l1.first_block.id, block_time_s).to_json()


def write_secret(path: Path) -> None:
    """Write a random hex secret that only its owner can read, unless *path* already exists."""
    if not os.path.lexists(path):
        write_file(path, secrets.token_hex(SECRET_BYTES).encode(), private=True)
