"""The plan, ports and files of a single-machine cluster whose size changes. The supervisor manages the actors."""

from pathlib import Path

import msgspec

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.plan import build_plan
from flashblocks.actors.cluster.ports import ClusterPorts, cluster_ports
from flashblocks.actors.cluster.run_directory import RunDirectory, ports_of_running_clusters
from flashblocks.actors.cluster.size import SIZE_FILE, ClusterSize, encode_settings, encode_size, resized_options
from flashblocks.actors.component.address_updates import SETTINGS_FILE
from flashblocks.actors.local.start import LaunchSpec, is_port_free, ports_lock
from flashblocks.wire.durable import write_file


def resized_spec(spec: LaunchSpec, size: ClusterSize) -> LaunchSpec:
    """Return *spec* at another size, in the same block of ports. Raise `ClusterError` if the size is invalid."""
    options = resized_options(spec.options, size)
    assert spec.ports is not None
    ports = cluster_ports(**options.counts, offset=spec.ports.offset, rpc_port=spec.ports.rpc_port)
    ports = msgspec.structs.replace(ports, jaeger=spec.ports.jaeger)
    return msgspec.structs.replace(
        spec, options=options, ports=ports, plan=build_plan(options, ports, Path(spec.data_dir))
    )


def store_spec(directory: RunDirectory, spec: LaunchSpec) -> None:
    """Make *spec* the current one, for other clusters' ports, the running components and the next ``up``.

    Raises:
        ClusterError: If a new port is in use, in which case nothing has changed, or if a file cannot be written.
    """
    assert spec.ports is not None
    try:
        _reserve_ports(directory, spec.ports, spec.options.host)
        write_file(Path(spec.data_dir) / SIZE_FILE, encode_size(spec.options), private=True)
        write_file(directory.options, msgspec.json.encode(spec))
        write_file(directory.path / SETTINGS_FILE, encode_settings(spec.plan))
    except OSError as error:
        raise ClusterError(f"cannot record the new size: {error}") from None


def _reserve_ports(directory: RunDirectory, ports: ClusterPorts, host: str) -> None:
    with ports_lock():
        state = directory.read_state()
        assert state is not None
        reserved = ports_of_running_clusters()
        new = sorted(set(ports.all_ports()) - set(state.ports))
        if busy := [str(port) for port in new if port in reserved or not is_port_free(host, port)]:
            raise ClusterError(f"the new components need ports that are in use: {', '.join(busy)}; free them first")
        if shared := ports.used_twice():
            raise ClusterError(f"two components would need port {shared[0]}; start the cluster with another --port")
        write_file(directory.state, msgspec.json.encode(msgspec.structs.replace(state, ports=ports.all_ports())))
