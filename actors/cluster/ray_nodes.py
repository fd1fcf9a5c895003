"""The Ray nodes that `flashblocks ray start` runs on this host, and the TLS variables with which a driver joins one."""

from collections.abc import Mapping
from pathlib import Path

from flashblocks.actors.cluster.ray_environment import HOST_DIRECTORY
from flashblocks.actors.cluster.run_directory import is_locked

TLS_DIRECTORY = f"{HOST_DIRECTORY}/tls"
TLS_VARIABLE = "RAY_USE_TLS"
TLS_FILE_VARIABLES = ("RAY_TLS_CA_CERT", "RAY_TLS_SERVER_CERT", "RAY_TLS_SERVER_KEY")
TLS_VARIABLES = (TLS_VARIABLE, *TLS_FILE_VARIABLES)


def watched_addresses() -> list[str]:
    """Return the addresses on this host for which this user runs a Ray watchdog."""
    locks = sorted(Path(HOST_DIRECTORY).expanduser().glob("ray-*.lock"))
    return [lock.stem.removeprefix("ray-") for lock in locks if is_locked(lock)]


def credentials_path(address: str) -> Path:
    """Return the file that the node at *address* has if it was last started with generated TLS credentials."""
    return Path(TLS_DIRECTORY, f"{address}.pem").expanduser()


def tls_variables(credentials: Path) -> dict[str, str]:
    """Return the variables that make Ray use TLS with these credentials."""
    return {TLS_VARIABLE: "1", **dict.fromkeys(TLS_FILE_VARIABLES, str(credentials))}


def without_generated_tls(environment: Mapping[str, str]) -> dict[str, str]:
    """Return *environment* without the TLS variables that a host's shell or `flashblocks env` has set.

    They fit only that host's multi-host cluster, in the mode that it had then. A user's own variables stay.
    """
    authority = Path(environment.get(TLS_FILE_VARIABLES[0], ""))
    is_generated = environment.get(TLS_VARIABLE) == "1" and authority.parent == Path(TLS_DIRECTORY).expanduser()
    return {name: value for name, value in environment.items() if not (is_generated and name in TLS_VARIABLES)}


def with_cluster_tls(environment: Mapping[str, str]) -> dict[str, str]:
    """Return *environment* with the TLS variables of this host's running node, unless the user has set their own."""
    addresses = watched_addresses()
    found = without_generated_tls(environment)
    if not addresses or TLS_VARIABLE in found:
        return dict(environment)
    if paths := [path for path in map(credentials_path, addresses) if path.exists()]:
        found |= tls_variables(max(paths, key=lambda path: path.stat().st_mtime))  # the newest names every node
    return found
