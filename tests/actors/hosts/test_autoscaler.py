"""Ray's own autoscaler, on a provider that only keeps records, terminates no host of the launcher's files."""

import copy
import time
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from flashblocks.actors.cluster.ray_site.sitecustomize import keep_workers
from tests.cli.cluster_files import load

pytestmark = [pytest.mark.extended, pytest.mark.cluster]  # imports Ray's autoscaler; starts nothing


class Site:
    """The hosts of docs/cluster-aws.yaml as Ray has launched them, and Ray's autoscaler for them."""

    def __init__(self, key: Path, **provider_options) -> None:
        from ray.autoscaler import tags
        from ray.autoscaler._private.autoscaler import StandardAutoscaler
        from ray.autoscaler._private.load_metrics import LoadMetrics
        from ray.autoscaler._private.util import hash_launch_conf, prepare_config
        from ray.autoscaler.node_provider import NodeProvider

        key.write_text("first key")
        self.config = prepare_config(load("docs/cluster-aws.yaml")) | {"file_mounts": {}}
        self.config["auth"]["ssh_private_key"] = str(key)
        self.config["provider"] |= provider_options | {"foreground_node_launch": True}
        nodes = {
            f"{name}/{number}": {
                tags.TAG_RAY_NODE_KIND: "head" if name == "head" else "worker",
                tags.TAG_RAY_USER_NODE_TYPE: name,
                tags.TAG_RAY_NODE_STATUS: tags.STATUS_UP_TO_DATE,
                tags.TAG_RAY_LAUNCH_CONFIG: hash_launch_conf(kind["node_config"], self.config["auth"]),
            }
            for name, kind in self.config["available_node_types"].items()
            for number in range(kind["min_workers"] or 1)
        }
        self.terminated = terminated = []
        self.ssh = MagicMock(**{"run.return_value": b""})
        ssh = self.ssh

        class Provider(NodeProvider):
            def non_terminated_nodes(self, wanted):
                return [node for node in nodes if wanted.items() <= nodes[node].items() and node not in terminated]

            def is_terminated(self, node):
                return node in terminated

            def node_tags(self, node):
                return nodes[node]

            def set_node_tags(self, node, changes):
                nodes[node] |= changes

            def internal_ip(self, node):
                return node

            def create_node_with_resources_and_labels(self, *_):
                pass

            def terminate_node(self, node):
                terminated.append(node)

            def get_command_runner(self, *_, **__):
                return ssh

        metrics = LoadMetrics()
        metrics.ray_nodes_last_used_time_by_ip = dict.fromkeys(nodes, time.time())

        class Autoscaler(StandardAutoscaler):
            provider = property(lambda _, provider=Provider({}, ""): provider, lambda *_: None)  # noqa: B008

        self.gcs = MagicMock()
        self.autoscaler = Autoscaler(
            lambda: copy.deepcopy(self.config), metrics, self.gcs, update_interval_s=0, max_failures=0
        )

    def run(self) -> list[str]:
        """Let the autoscaler start its updates and act on their results. Return the hosts that it has terminated."""
        for _ in range(2):
            self.autoscaler.update()
            for updater in self.autoscaler.updaters.values():
                updater.join()
        return self.terminated


def enlarge_disks(site: Site) -> None:
    for kind in site.config["available_node_types"].values():
        for device in kind["node_config"].get("BlockDeviceMappings", ()):
            device["Ebs"]["VolumeSize"] = 200


def change_key(site: Site) -> None:
    Path(site.config["auth"]["ssh_private_key"]).write_text("second key")


def lower_limit(site: Site) -> None:
    site.config["available_node_types"]["sequencer-a"] |= {"min_workers": 0, "max_workers": 0}


def fail_setup(site: Site) -> None:
    def run(command, **_):
        if "cluster-setup.sh" in command:
            raise RuntimeError("the package index is down")

    site.ssh.run.side_effect = run


@pytest.mark.parametrize("edit", [enlarge_disks, change_key])
def test_edit_terminates_no_host(tmp_path, edit):
    site = Site(tmp_path / "key")
    edit(site)
    assert site.run() == []

    control = Site(tmp_path / "key", disable_launch_config_check=False)
    edit(control)
    assert len(control.run()) == 6


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")  # how a Ray updater fails
@pytest.mark.parametrize(("event", "without_us"), [(fail_setup, 6), (lower_limit, 2)])
def test_head_keeps_the_hosts_that_ray_would_terminate(tmp_path, monkeypatch, event, without_us):
    control = Site(tmp_path / "key")
    event(control)
    assert len(control.run()) == without_us

    base = type(control.autoscaler).__base__
    monkeypatch.setattr(base, "schedule_node_termination", base.schedule_node_termination)  # restored afterwards
    keep_workers()
    site = Site(tmp_path / "key")
    event(site)
    assert site.run() == []
    site.gcs.drain_nodes.assert_not_called()
