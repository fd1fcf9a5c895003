"""Gives a user's shell or process access to the Ray instance of a running cluster. Ray is imported on first use."""

import os
from collections.abc import Mapping, MutableMapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.ray_actor import wake_actors
from flashblocks.actors.cluster.ray_environment import (
    LOCAL_CLIENT_ENVIRONMENT,
    NAMESPACE,
    TOKEN_FILE,
    driver_environment,
    namespace_of,
    proxy_exemptions,
    token_path,
)
from flashblocks.actors.cluster.ray_nodes import (
    TLS_VARIABLES,
    with_cluster_tls,
    without_generated_tls,
)
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.component import real_time as time

ACTOR_WAIT_S = 30.0
ACTOR_POLL_S = 0.1
ADDRESS_VARIABLE = "RAY_ADDRESS"
NAMESPACE_VARIABLE = "RAY_NAMESPACE"
TOKEN_PATH_VARIABLE = "RAY_AUTH_TOKEN_PATH"
LOCAL_VARIABLES = (ADDRESS_VARIABLE, NAMESPACE_VARIABLE, TOKEN_PATH_VARIABLE, *LOCAL_CLIENT_ENVIRONMENT)
"""The variables that `request_access` sets for a single-machine cluster."""

_connection = ExitStack()  # Ray allows one connection per process
_connected_names: set[str] = set()


class RayAccessError(RuntimeError):
    """The cluster's Ray instance or one of its actors cannot be reached. The message says what to do."""


def request_access(directory: RunDirectory) -> dict[str, str | None]:
    """Make the cluster's actors respond to Ray calls, and return the environment variables for Ray's client and CLI.

    None means that the variable must be unset. The token itself is never included.

    Raises:
        RayAccessError: If the cluster is not running, or has not published its Ray address.
    """
    state = directory.read_state()
    if state is None or not directory.is_running():
        raise RayAccessError(f"no cluster named {directory.name!r} is running; start one with: flashblocks up")
    if state.ray_address:
        return _multi_host_variables(directory.name, state.ray_address)
    from flashblocks.actors.cluster.endpoints import decode_endpoints  # every command may import this module

    try:
        ray = decode_endpoints(directory.endpoints.read_bytes()).ray
    except OSError:
        raise RayAccessError(f"the cluster {directory.name!r} is still starting; try again in a moment") from None
    except msgspec.ValidationError:
        ray = None
    if ray is None:
        raise RayAccessError(f"an earlier release started the cluster {directory.name!r}; restart it")
    wake_actors(directory.pid_dir)
    return {
        ADDRESS_VARIABLE: ray.address,
        NAMESPACE_VARIABLE: NAMESPACE,
        TOKEN_PATH_VARIABLE: str(directory.path / TOKEN_FILE),
        **LOCAL_CLIENT_ENVIRONMENT,
        "RAY_AUTH_TOKEN": None,  # it would override the file
        **_tls_variables(without_generated_tls(os.environ)),
        **proxy_exemptions(os.environ),
    }


def _multi_host_variables(name: str, address: str) -> dict[str, str | None]:
    own = dict(os.environ)
    forget_local_access(own)
    return {
        **dict.fromkeys(LOCAL_VARIABLES),
        **{variable: own.get(variable, default) for variable, default in driver_environment({}).items()},
        ADDRESS_VARIABLE: address,
        NAMESPACE_VARIABLE: namespace_of(name),
        TOKEN_PATH_VARIABLE: str(token_path(own)),
        **_tls_variables(with_cluster_tls(own)),
        **proxy_exemptions(own),
    }


def _tls_variables(wanted: Mapping[str, str]) -> dict[str, str | None]:
    return {name: wanted.get(name) for name in TLS_VARIABLES if name in wanted or name in os.environ}


def forget_local_access(environment: MutableMapping[str, str]) -> None:
    """Remove the variables of a single-machine cluster from *environment*, since they fit no other Ray instance."""
    token = Path(environment.get(TOKEN_PATH_VARIABLE, ""))
    if token == RunDirectory(token.parent.name).path / TOKEN_FILE:
        _update(environment, dict.fromkeys(LOCAL_VARIABLES))


def connect(directory: RunDirectory) -> None:
    """Connect this process to the cluster's Ray instance, in the cluster's namespace, unless it is connected already.

    This blocks for 1–2 s, and ends an earlier connection that this function made to another cluster.

    Raises:
        RayAccessError: If the cluster is not running, or this process called `ray.init` for another Ray instance.
    """
    from flashblocks.actors.local import ray_cluster

    variables = request_access(directory)
    address = str(variables[ADDRESS_VARIABLE])
    if ray_cluster.connected_address() == address:
        return
    disconnect()
    if other := ray_cluster.connected_address():
        raise RayAccessError(f"this process is connected to another Ray instance ({other}); call ray.shutdown() first")
    _connection.callback(ray_cluster.reload_environment)
    _connection.callback(_update, os.environ, {name: os.environ.get(name) for name in variables})
    _connection.callback(_connected_names.clear)
    _connected_names.add(directory.name)
    _update(os.environ, variables)
    _connection.callback(ray_cluster.disconnect_driver)
    try:
        ray_cluster.connect_driver(address, str(variables[NAMESPACE_VARIABLE]))
    except Exception as error:
        disconnect()
        raise RayAccessError(f"cannot connect to Ray at {address} ({error}); see: flashblocks status") from error


def is_connected_to(name: str) -> bool:
    """Return whether `connect` has connected this process to that cluster."""
    return name in _connected_names


def disconnect() -> None:
    """Undo `connect`, if it was called. Do so before the cluster stops: Ray ends a process that has lost its node."""
    _connection.close()


def get_actor(directory: RunDirectory, name: str, timeout_s: float = ACTOR_WAIT_S) -> Any:
    """Connect if needed and return the handle of the actor *name*, waiting while a killed actor is recreated.

    Raises:
        RayAccessError: If `connect` fails, or there is no such actor within *timeout_s*.
    """
    from flashblocks.actors.local import ray_cluster

    connect(directory)
    namespace = namespace_of(directory.name) if directory.is_multi_host() else NAMESPACE
    deadline = time.monotonic() + timeout_s
    while (actor := ray_cluster.find_actor(name, namespace)) is None:
        if time.monotonic() >= deadline:
            raise RayAccessError(f"no Ray actor named {name!r} after {timeout_s:.0f} s; see: flashblocks status")
        time.sleep(ACTOR_POLL_S)
    return actor


def _update(environment: MutableMapping[str, str], variables: Mapping[str, str | None]) -> None:
    for name, value in variables.items():
        if value is None:
            environment.pop(name, None)
        else:
            environment[name] = value
