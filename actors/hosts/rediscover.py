"""Restores the run directories of the clusters that this host's Ray runs.

    python -m flashblocks.actors.hosts.rediscover

A reboot clears them. An agent restores the directory of its own host, but the head has no agent.
"""

import msgspec
import orjson

from flashblocks.actors.cluster.generated_accounts import ACCOUNTS_FILE, decode_generated_accounts
from flashblocks.actors.cluster.plan import JWT_FILE, ClusterOptions
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.component.chain_files import CHAIN_FILE
from flashblocks.actors.hosts import ray_cluster
from flashblocks.actors.hosts.endpoints import describe_hosts
from flashblocks.actors.hosts.known_clusters import remember_cluster
from flashblocks.actors.hosts.spec import CONTROLLER_NAME, decode_specs
from flashblocks.wire.durable import write_file

RESPONSE_S_MAX = 6.0  # a lost host never responds


def restore_run_directory(directory: RunDirectory) -> None:
    """Write the files that commands need, from what the cluster's agents and controller report."""
    controller, agents, _ = ray_cluster.actors_by_role(directory.name)
    files_by_host = ray_cluster.call_all(agents, "fetch", timeout_s=RESPONSE_S_MAX)
    spec = max(decode_specs(files_by_host), key=lambda spec: spec.version, default=None)
    if spec is None:  # the cluster is starting
        return
    files = next(files for files in files_by_host.values() if SPEC_FILE in files)
    asked = {} if controller is None else {CONTROLLER_NAME: controller}
    status = ray_cluster.call_all(asked, "status", timeout_s=RESPONSE_S_MAX).get(CONTROLLER_NAME)
    if not (endpoints := status and status["endpoints"].encode()):
        chain = orjson.loads(files[CHAIN_FILE])
        generated = decode_generated_accounts(files.get(ACCOUNTS_FILE))
        endpoints = describe_hosts(
            spec, spec.plan(), pids={}, restarts={}, chain=chain, alive=files_by_host, generated=generated
        ).encode()
    directory.create()
    for path, content in (
        (directory.path / JWT_FILE, files[JWT_FILE]),
        (directory.endpoints, endpoints),
        (directory.state, msgspec.json.encode(spec.run_state())),  # last, because it marks the cluster as running
    ):
        write_file(path, content, private=True, durable=False)
    remember_cluster(spec.run_state())


def main() -> None:
    """Restore the run directory of every cluster that lacks one."""
    with ray_cluster.connect("auto", ClusterOptions().name):
        for name in ray_cluster.cluster_names():
            if not (directory := RunDirectory(name)).is_running():
                restore_run_directory(directory)


if __name__ == "__main__":
    main()
