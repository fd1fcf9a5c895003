"""What a head does after `ray up`, without Ray's servers. Its arguments select the steps.

- `start` runs the file's `flashblocks ray start`, up to the point where it would start Ray.
- `scale` lets Ray's autoscaler launch the workers, which it does not log in to.
"""

import json
import sys
from pathlib import Path
from unittest.mock import MagicMock, patch


def read_config():
    config = json.loads((Path.home() / "ray_bootstrap_config.yaml").read_text())
    config["provider"] |= {"disable_node_updaters": True, "foreground_node_launch": True}
    return config


def start():
    from flashblocks.cli import host_ray

    (command,) = read_config()["head_start_ray_commands"]
    with patch.object(host_ray, "_restart_watchdog", return_value=0):
        assert host_ray.app([*command.split()[2:], "--node-address", "127.0.0.1"]) == 0


def scale():
    from ray.autoscaler._private.autoscaler import StandardAutoscaler
    from ray.autoscaler._private.load_metrics import LoadMetrics

    autoscaler = StandardAutoscaler(read_config, LoadMetrics(), MagicMock(), update_interval_s=0, max_failures=0)
    for _ in range(2):
        autoscaler.update()


if __name__ == "__main__":
    for step in (start, scale):
        if step.__name__ in sys.argv:
            step()
