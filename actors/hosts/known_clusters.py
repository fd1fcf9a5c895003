"""The multi-host clusters that this host has taken part in, so that it can find them after a reboot and without Ray."""

import contextlib
from pathlib import Path

import msgspec

from flashblocks.actors.cluster.ray_environment import HOST_DIRECTORY
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE, RunState
from flashblocks.actors.component import real_time
from flashblocks.wire.durable import make_directory, write_file

DIRECTORY = f"{HOST_DIRECTORY}/clusters"
CONTROLLER_S_MAX = 2.0


class _Named(msgspec.Struct):
    name: str


def temporary_data_dir(name: str) -> Path:
    """Return the data directory of a cluster without ``--data-dir``. Unlike /tmp, it outlasts a reboot."""
    return Path(HOST_DIRECTORY, "temporary", name).expanduser()


def remember_cluster(state: RunState) -> None:
    """Store where the cluster's controller listens. A cluster also runs if that fails."""
    path = Path(DIRECTORY, state.name).expanduser()
    with contextlib.suppress(OSError):
        make_directory(path.parent)
        write_file(path, msgspec.json.encode(state), private=True)


def forget_cluster(name: str) -> None:
    """Undo `remember_cluster`."""
    with contextlib.suppress(OSError):
        Path(DIRECTORY, name).expanduser().unlink()


def find_responding_clusters() -> set[str]:
    """Return the names of the remembered clusters whose controller responds."""
    found = set()
    for path in Path(DIRECTORY).expanduser().glob("*"):
        with contextlib.suppress(OSError, msgspec.DecodeError):
            state = msgspec.json.decode(path.read_bytes(), type=RunState)
            if msgspec.json.decode(fetch_endpoints(state) or b"", type=_Named).name == state.name:
                found.add(state.name)
    return found


def fetch_endpoints(state: RunState) -> bytes | None:
    """Return ``endpoints.json`` from the cluster's controller, or None if that does not respond."""
    from flashblocks.actors.hosts.controller_client import fetch_first

    return real_time.run(fetch_first([f"{url}/{ENDPOINTS_FILE}" for url in state.keeper_urls], CONTROLLER_S_MAX))
