"""The README's chaos test runs on the head against the deployed cluster, and leaves it healthy."""

import json
import sys

import pytest

from tests.docs.pages import CODE_BLOCK, ROOT
from tests.hosts.deployment import HEAD, NAME, Deployment

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]


def test_the_readme_test_kills_the_deployed_leader(deployment: Deployment) -> None:
    head = deployment.machines[HEAD]

    def status() -> dict:
        return json.loads(head.run("flashblocks", "status", "--json", "--name", NAME).stdout)

    blocks = (block for _, block in CODE_BLOCK.findall((ROOT / "README.md").read_text()))
    test = next(block for block in blocks if "def test_" in block)
    head.file("/tmp/test_readme.py").write_text(f"{test}    print(report)\n")
    epoch = status()["leader"]["epoch"]
    printed = head.run(
        sys.executable, "-m", "pytest", "-qs", "/tmp/test_readme.py", "--flashblocks-cluster", NAME
    ).stdout
    assert f"on cluster {NAME} (hosts " in printed and deployment.host_of("sequencer-0").address in printed
    assert "not observed" not in printed
    assert status()["leader"]["epoch"] > epoch
