"""Ray's autoscaler and dashboard never run without their patches. A few lines stand in for Ray."""

import subprocess
import sys
from pathlib import Path

import pytest

from flashblocks.actors.cluster.ray_environment import server_environment
from flashblocks.actors.cluster.ray_site.sitecustomize import AUTOSCALER_PROGRAM, DASHBOARD_PROGRAM, INVALID_PROXY

RAY = {
    "ray/__init__.py": "",
    "ray/autoscaler/tags.py": "",
    "ray/autoscaler/node_provider.py": "class NodeProvider: create_node_with_resources_and_labels = None",
    "ray/autoscaler/_private/autoscaler.py": """
class StandardAutoscaler:
    def schedule_node_termination(self, node_id, reason, log):
        log("terminated")
""",
    AUTOSCALER_PROGRAM: """
from ray.autoscaler._private.autoscaler import StandardAutoscaler
StandardAutoscaler().schedule_node_termination("sequencer", "outdated", print)
""",
    DASHBOARD_PROGRAM: "import os; print(os.environ.get('ALL_PROXY'))",
}


def run(program: str, files: dict[str, str], directory: Path) -> subprocess.CompletedProcess[str]:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    variables = server_environment({"PYTHONPATH": str(directory)})
    return subprocess.run(
        [sys.executable, directory / program], env=variables, capture_output=True, text=True, check=False
    )


def test_autoscaler_exits_if_its_patch_does_not_apply(tmp_path: Path) -> None:
    renamed = {name: text.replace("schedule_node_termination", "terminate_later") for name, text in RAY.items()}
    done = run(AUTOSCALER_PROGRAM, renamed, tmp_path)
    assert (done.returncode, done.stdout) == (1, "")
    assert "schedule_node_termination" in done.stderr


@pytest.mark.parametrize(
    ("program", "output"), [(AUTOSCALER_PROGRAM, "keeps the worker"), (DASHBOARD_PROGRAM, INVALID_PROXY)]
)
def test_patch_applies_although_the_installations_sitecustomize_fails(
    program: str, output: str, tmp_path: Path
) -> None:
    done = run(program, RAY | {"sitecustomize.py": "raise ValueError('a fault of the installation')"}, tmp_path)
    assert output in done.stdout
    assert "a fault of the installation" in done.stderr
