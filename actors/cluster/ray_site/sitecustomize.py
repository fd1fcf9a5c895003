"""Changes four things that Ray has no option for.

Ray starts its dashboard process on every head, also without the dashboard. Even with usage statistics off, it asks the
metadata addresses of three clouds, and tells Ray's authors that statistics are off.

Ray's autoscaler shuts down every worker on which a setup command or SSH fails, or that its configuration no longer
describes. That happens to all workers at once.

On AWS, it starts a stopped worker again only if ``node_config`` and ``auth`` are unchanged. Otherwise it creates an
empty one, and leaves the chain on the stopped one's disk.

A raylet aborts unless its dashboard agent reports a port within 15 s, even if that port is fixed
(ray-project/ray#65983). The agent reports it only after its imports, which can take longer on a busy host.

Ray gives these processes no environment of their own. So this directory is on the ``PYTHONPATH`` of Ray's processes,
and Python imports this module when it starts. `cli/libraries.py` checks the paths and private names that it uses.
"""

import os
import sys
from collections.abc import Callable
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from typing import Any

DASHBOARD_PROGRAM = os.path.join("ray", "dashboard", "dashboard.py")
AGENT_PROGRAM = os.path.join("ray", "dashboard", "agent.py")
AUTOSCALER_PROGRAM = os.path.join("ray", "autoscaler", "_private", "monitor.py")
INVALID_PROXY = "disabled://"  # `requests` rejects it before it resolves a name or opens a socket
NO_PORT = "-1"  # what the agent reports without ray[default]


def restrict_dashboard() -> None:
    """Make every use of `requests` fail, and turn off the search for Grafana and Prometheus."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ["ALL_PROXY"] = INVALID_PROXY
    for name in ("RAY_GRAFANA_HOST", "RAY_PROMETHEUS_HOST"):
        os.environ.setdefault(name, "DISABLED")


def keep_workers() -> None:
    """Make the autoscaler terminate only idle workers, which run no actor. It logs why it would terminate another."""
    from ray.autoscaler._private.autoscaler import StandardAutoscaler

    terminate = StandardAutoscaler.schedule_node_termination

    def terminate_if_idle(self: StandardAutoscaler, node_id: str, reason: str, log: Callable[[str], None]) -> None:
        if reason == "idle":
            terminate(self, node_id, reason, log)
        else:
            log(f"flashblocks keeps the worker {node_id}, which Ray would terminate ({reason})")

    StandardAutoscaler.schedule_node_termination = terminate_if_idle  # type: ignore[method-assign,assignment]


def restart_stopped_workers() -> None:
    """Make the autoscaler start a node type's stopped instances on AWS, newest first, before it creates any."""
    from ray.autoscaler import tags as names
    from ray.autoscaler.node_provider import NodeProvider

    create = NodeProvider.create_node_with_resources_and_labels

    def restart_or_create(self: Any, config: dict[str, Any], tags: dict[str, str], count: int, *rest: Any) -> Any:
        if self.provider_config.get("type") != "aws" or not self.cache_stopped_nodes:
            return create(self, config, tags, count, *rest)
        wanted = {
            "instance-state-name": ["stopped", "stopping"],
            f"tag:{names.TAG_RAY_CLUSTER_NAME}": [self.cluster_name],
            f"tag:{names.TAG_RAY_USER_NODE_TYPE}": [tags[names.TAG_RAY_USER_NODE_TYPE]],
        }
        stopped = self.ec2.instances.filter(Filters=[{"Name": key, "Values": each} for key, each in wanted.items()])
        newest = sorted(stopped, key=lambda instance: instance.launch_time, reverse=True)[:count]
        # Ray looks for the hash that it is given. Changing the instances' tags instead would take effect only later.
        hashes = [tag["Value"] for each in newest for tag in each.tags if tag["Key"] == names.TAG_RAY_LAUNCH_CONFIG]
        hashes += [tags[names.TAG_RAY_LAUNCH_CONFIG]] * (count - len(hashes))
        nodes: dict[str, Any] = {}
        for each in dict.fromkeys(hashes):
            nodes |= create(self, config, {**tags, names.TAG_RAY_LAUNCH_CONFIG: each}, hashes.count(each), *rest) or {}
        return nodes

    NodeProvider.create_node_with_resources_and_labels = restart_or_create  # type: ignore[method-assign,assignment]


def report_agent_port(arguments: list[str]) -> None:
    """Write the port file that the dashboard agent with these *arguments* will write, if its port is known already."""
    options = dict(word[2:].partition("=")[::2] for word in arguments if word.startswith("--"))
    port = NO_PORT if "minimal" in options else options["listen-port"]
    if port != "0":
        path = os.path.join(options["session-dir"], f"dashboard_agent_listen_port_{options['node-id']}")
        with open(f"{path}.new", "w") as file:
            file.write(port)
        os.replace(f"{path}.new", path)


def run_hidden_module() -> None:
    """Run the ``sitecustomize`` of the installation, if it has one, because this one hides it."""
    others = [path for path in sys.path if os.path.basename(path) != "ray_site"]
    spec = PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


def is_running(program: str) -> bool:
    """Return whether this process runs Ray's *program*."""
    return any(word.endswith(program) for word in sys.orig_argv)


def patch_or_exit(patch: Callable[[], None]) -> None:
    """Apply a patch without which this process must not run. Python would only print the exception, and continue."""
    try:
        patch()
    except Exception as error:
        remedy = "Install the version of Ray in requirements.lock"
        print(f"flashblocks cannot patch this process of Ray: {error!r}. {remedy}", file=sys.stderr, flush=True)
        os._exit(1)


if __name__ == "sitecustomize":
    try:
        if is_running(AGENT_PROGRAM):
            report_agent_port(sys.orig_argv)
        run_hidden_module()
    finally:
        if is_running(DASHBOARD_PROGRAM):
            patch_or_exit(restrict_dashboard)
        if is_running(AUTOSCALER_PROGRAM):
            patch_or_exit(keep_workers)
            patch_or_exit(restart_stopped_workers)
