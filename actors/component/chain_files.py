"""Small files that a cluster writes beside its genesis: the hash of the genesis block, the engine's JWT secret.

A conductor must not load the execution rules just to hash the genesis block, so the cluster writes the hash down.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

from flashblocks.wire.files import FileError, parse_uint, read_json, read_text
from flashblocks.wire.hexadecimal import to_bytes

CHAIN_FILE = "chain.json"
FORK_FILE = "fork.json"
"""What a process needs to read the live chain that this one goes on from."""
RUN_ID_BYTES = 8


def read_genesis_hash(given: str, genesis_path: str) -> bytes:
    """The given hash, or that of `chain.json` beside the genesis file, or of a rollup.json in its place.

    Raises ValueError naming what to set.
    """
    if given:
        return to_bytes(given, 32, "genesis_hash")
    for path in _chain_file_candidates(genesis_path):
        try:
            chain = read_json(path)
            found = chain["genesis_hash"] if path.name == CHAIN_FILE else chain["genesis"]["l2"]["hash"]
            return to_bytes(found, 32, "genesis_hash")
        except (OSError, ValueError, LookupError, TypeError):
            continue
    raise ValueError(
        f"no hash of the genesis block: give --genesis-hash, a rollup.json, or a {CHAIN_FILE} beside {genesis_path!r}"
    )


def read_chain_id(genesis_path: str) -> int:
    """The chain's id out of `chain.json` beside the genesis file, else of the file itself; 0 where neither says."""
    for path in _chain_file_candidates(genesis_path):
        try:
            if found := parse_chain_id(read_json(path)):
                return found
        except (OSError, ValueError):
            continue
    return 0


def parse_chain_id(document: Any) -> int:
    """The chain's id in a `chain.json`, a rollup.json or a genesis; 0 where none is told. Raises ValueError."""
    config = document.get("config") if isinstance(document, dict) else None
    for table, name in ((document, "chain_id"), (document, "l2_chain_id"), (config, "chainId")):
        if isinstance(table, dict) and table.get(name) is not None:
            return parse_uint(table[name], name)
    return 0


def _chain_file_candidates(genesis_path: str) -> tuple[Path, ...]:
    return (Path(genesis_path).with_name(CHAIN_FILE), Path(genesis_path)) if genesis_path else ()


def read_genesis_number(genesis_path: str) -> int:
    """The height of the genesis block, out of `chain.json`; 0 where it says none: only a forked chain's is another."""
    try:
        return int(read_json(Path(genesis_path).with_name(CHAIN_FILE)).get("genesis_number", 0))
    except (OSError, ValueError, TypeError):
        return 0


def read_start_time(genesis_path: str) -> int:
    """The time from which the chain's blocks are counted, out of `chain.json`; 0 where it says none."""
    try:
        return parse_uint(read_json(Path(genesis_path).with_name(CHAIN_FILE))["begins_at"], "begins_at")
    except (OSError, ValueError, KeyError, TypeError):
        return 0


def read_run_id(settings: Mapping[str, Any]) -> bytes:
    """What tells the run of a chain from all others, out of the `chain.json` of a component with these settings.

    It lies beside the genesis file, and two folders above the data of a cluster's components. Empty without one.
    """
    data_dir, genesis_path = settings.get("data_dir"), settings.get("genesis_path")
    places = [Path(genesis_path).parent] if genesis_path else []
    places += [Path(data_dir).parent.parent] if data_dir else []
    return next((run for place in places if (run := read_cluster_run_id(place))), b"")


def read_cluster_run_id(directory: Path) -> bytes:
    """The same for a cluster's data directory."""
    try:
        chain = read_json(directory / CHAIN_FILE)
        return sha256(f"{chain['genesis_hash']} {chain.get('run', '')}".encode()).digest()[:RUN_ID_BYTES]
    except (OSError, ValueError, KeyError, TypeError):
        return b""


def read_jwt_secret(path: str) -> bytes | None:
    """The secret in a file; None for no path. Raises OSError, TokenError with the file's name but not its content."""
    from flashblocks.wire.jwt import TokenError, read_secret  # the command and the supervisor do without it

    if not path:
        return None
    try:
        return read_secret(read_text(path))
    except FileError:
        raise TokenError(f"{path}: JWT secret: no text; 64 hexadecimal digits are needed") from None
    except TokenError as error:
        raise TokenError(f"{path}: {error}") from None
