"""Readers for the small files that a cluster writes next to its genesis file: `chain.json` and the JWT secret.

The cluster stores the genesis hash so that a conductor does not have to load the execution code to compute it.
"""

from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

from flashblocks.actors.component.secret_files import follow_secret
from flashblocks.wire.chain_identity import UNKNOWN_CHAIN, ChainIdentity
from flashblocks.wire.files import FileError, parse_uint, read_json, read_text, with_canonical_keys
from flashblocks.wire.fork_origin import ForkOrigin
from flashblocks.wire.genesis_outline import read_json_outline
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.keys import Secret
from flashblocks.wire.pasted import normalize_hex

CHAIN_FILE = "chain.json"
FORK_FILE = "fork.json"
"""Holds the settings that a process needs to read the live chain from which this chain was forked."""
GENESIS_OUTLINE_FILE = ".genesis-outline.json"
GENESIS_STATE_PREFIX = "genesis-state-"
RUN_ID_BYTES = 8


def read_genesis_hash(given: str, genesis_path: str) -> bytes:
    """Return the genesis block hash from `given`, the `chain.json` next to `genesis_path`, or a rollup.json there.

    Raises:
        ValueError: If no source has the hash. The message names the option to set.
    """
    if given:
        return to_bytes(normalize_hex(given), 32, "--genesis-hash")
    for path in _chain_file_paths(genesis_path):
        try:
            chain = read_json(path)
            found = chain["genesis_hash"] if path.name == CHAIN_FILE else _nested_field(chain, "genesis", "l2", "hash")
            return to_bytes(found, 32, "genesis_hash")
        except OSError, ValueError, LookupError, TypeError:
            continue
    raise ValueError(
        f"genesis block hash not found: pass --genesis-hash or a rollup.json, or put a {CHAIN_FILE} next to "
        f"{genesis_path!r}"
    )


def read_chain_id(genesis_path: str) -> int:
    """Return the chain id from `chain.json` or, failing that, the genesis file itself; 0 if neither has it."""
    for path in _chain_file_paths(genesis_path):
        try:
            if found := parse_chain_id(read_json_outline(path)):
                return found
        except OSError, ValueError:
            continue
    return 0


def parse_chain_id(document: Any) -> int:
    """Return the chain id in a parsed `chain.json`, rollup.json or genesis; 0 if absent, ValueError if malformed."""
    config = with_canonical_keys(document, ["config"]).get("config") if isinstance(document, dict) else None
    for table, name in ((document, "chain_id"), (document, "l2_chain_id"), (config, "chainId")):
        if isinstance(table, dict) and (found := with_canonical_keys(table, [name]).get(name)) is not None:
            return parse_uint(found, name)
    return 0


def _chain_file_paths(genesis_path: str) -> tuple[Path, ...]:
    return (Path(genesis_path).with_name(CHAIN_FILE), Path(genesis_path)) if genesis_path else ()


def read_genesis_number(genesis_path: str) -> int:
    """Return the genesis block number from `chain.json`, a rollup.json or the genesis itself; 0 if none has it."""
    for path in _chain_file_paths(genesis_path):
        with suppress(OSError, ValueError):
            document = read_json_outline(path)
            for keys in ("genesis_number",), ("genesis", "l2", "number"), ("number",):
                if (found := _nested_field(document, *keys)) is not None:
                    return parse_uint(found, ".".join(keys), 64)
    return 0


def _nested_field(document: Any, *keys: str) -> Any:
    """Return the value under these keys, which match in any case as in op-node and geth; None if there is none."""
    for key in keys:
        document = with_canonical_keys(document, [key]).get(key) if isinstance(document, dict) else None
    return document


def read_block_time_s(data_dir: Path) -> int | float | None:
    """Return the block time of the chain in a cluster's data directory; None if it holds no chain."""
    try:
        found = read_json(data_dir / CHAIN_FILE)["block_time_s"]
    except OSError, ValueError, KeyError, TypeError:
        return None
    return found if isinstance(found, int | float) else None


def read_start_time(genesis_path: str) -> int:
    """Return the Unix time at which the block schedule starts, from `chain.json`; 0 if absent."""
    try:
        return parse_uint(read_json(Path(genesis_path).with_name(CHAIN_FILE))["begins_at"], "begins_at")
    except OSError, ValueError, KeyError, TypeError:
        return 0


def read_run_id(settings: Mapping[str, Any]) -> bytes:
    """Return the id that distinguishes this run of a chain from all others; empty if there is no `chain.json`.

    The file is looked up next to the component's genesis file, then two directories above its data directory.
    """
    data_dir = settings.get("data_dir")
    genesis_path = settings.get("genesis_path")
    places = [Path(genesis_path).parent] if genesis_path else []
    places += [Path(data_dir).parent.parent] if data_dir else []
    return next((run for place in places if (run := read_cluster_run_id(place))), b"")


def read_chain_identity(settings: object) -> ChainIdentity:
    """Return what a component's genesis tells of its chain. Without one, use the cluster's above its data directory."""
    genesis_path = getattr(settings, "genesis_path", "")
    genesis_hash = getattr(settings, "genesis_hash", "")
    if not genesis_path and not genesis_hash:
        data_dir = getattr(settings, "data_dir", "")
        return read_cluster_identity(Path(data_dir).parent.parent) if data_dir else UNKNOWN_CHAIN
    with suppress(ValueError):  # a component that needs the hash reports that itself
        genesis_hash = data(read_genesis_hash(genesis_hash, genesis_path))
        run = read_cluster_identity(Path(genesis_path).parent).run if genesis_path else ""
        return ChainIdentity(str(read_chain_id(genesis_path) or ""), genesis_hash, run)
    return ChainIdentity(str(read_chain_id(genesis_path) or ""))


def read_cluster_identity(directory: Path) -> ChainIdentity:
    """Return the chain that the `chain.json` in a cluster's data directory describes; unknown if it cannot be read."""
    try:
        chain = read_json(directory / CHAIN_FILE)
        genesis_hash = data(to_bytes(chain["genesis_hash"], 32))
        return ChainIdentity(str(parse_chain_id(chain) or ""), genesis_hash, str(chain.get("run", "")))
    except OSError, ValueError, KeyError, TypeError:
        return UNKNOWN_CHAIN


def read_live_chain(genesis_path: str, data_dir: str = "") -> ForkOrigin | None:
    """Return the chain that a genesis was forked from, if any. Without one, use the cluster's above `data_dir`."""
    if not genesis_path and data_dir:
        genesis_path = str(Path(data_dir).parent.parent / CHAIN_FILE)
    for path in _chain_file_paths(genesis_path):
        with suppress(OSError, ValueError, AttributeError):
            return ForkOrigin.from_genesis(read_json_outline(path))
    return None


def read_cluster_run_id(directory: Path) -> bytes:
    """Return the run id from the `chain.json` in a cluster's data directory; empty if it cannot be read."""
    try:
        return derive_run_id(read_json(directory / CHAIN_FILE))
    except OSError, ValueError, TypeError:
        return b""


def derive_run_id(chain: Mapping[str, Any]) -> bytes:
    """Return the run id for the content of a `chain.json`; empty if that has no genesis hash."""
    if "genesis_hash" not in chain:
        return b""
    return sha256(f"{chain['genesis_hash']} {chain.get('run', '')}".encode()).digest()[:RUN_ID_BYTES]


def read_jwt_secret(path: str) -> Secret | None:
    """Return the JWT secret stored at `path`, which follows later rotations, or None if `path` is empty.

    Raises:
        OSError: If the file cannot be read.
        TokenError: If the secret is malformed. The message names the file but never includes its content.
    """
    return follow_secret(Path(path), _read_jwt_key) if path else None


def _read_jwt_key(path: Path) -> bytes:
    # Imported lazily: the CLI and the supervisor do not need it.
    from flashblocks.wire.jwt import TokenError, read_secret

    try:
        return read_secret(read_text(path))
    except FileError:
        raise TokenError(f"{path}: JWT secret: not a text file; expected 64 hexadecimal digits") from None
    except TokenError as error:
        raise TokenError(f"{path}: {error}") from None
