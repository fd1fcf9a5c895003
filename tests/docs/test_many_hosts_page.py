"""Tests that the manual's systemd units and ports match the code, and that the README has the tutorial's commands."""

import re
from pathlib import Path

import pytest

from flashblocks.actors.hosts.endpoints import exposed_listeners
from flashblocks.actors.hosts.ray_options import ray_ports
from flashblocks.cli.host_ray import build_parser
from tests.actors.hosts.example_spec import cluster_spec
from tests.docs.pages import ROOT, code_blocks, examples

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "reference/security.md").read_text() + (DOCS / "how-to/deploy.md").read_text()


def documented_ports(where: str) -> set[int]:
    """Return the component ports that the firewall table lists for a kind of host."""
    rows = re.findall(rf"^\| {where} \| ([\d, ]+) \|", PAGE, re.M)
    return {int(port) for row in rows for port in row.split(",")}


@pytest.mark.parametrize(("where", "address"), [("sequencer", "10.0.0.10"), ("edge", "10.0.0.21")])
def test_firewall_table_matches_listening_ports(where: str, address: str) -> None:
    found = {each.port for each in exposed_listeners(cluster_spec(), cluster_spec().plan()) if each.address == address}
    assert documented_ports(where) == found


def test_firewall_table_includes_ray_ports() -> None:
    for each in ray_ports():
        first, _, last = each.port.partition("-")
        inside = any(
            int(low) <= int(first) and int(last or first) <= int(high or low)
            for row in re.findall(r"^\| (?:head|all) \| ([\d, –]+) \|", PAGE, re.M)
            for low, _, high in (part.strip().partition("–") for part in row.split(","))
        )
        assert inside, each


def test_systemd_units_use_valid_options() -> None:
    lines = re.findall(r"^ExecStart=\S+/flashblocks ray (.*)$", PAGE, re.M)
    worker, head = (build_parser().parse_args(line.split()) for line in lines)
    assert worker.foreground
    assert worker.head_address
    assert head.foreground
    assert head.head
    assert head.node_address == worker.head_address


def test_readme_has_a_short_form_of_the_tutorial() -> None:
    tutorial = examples(DOCS / "tutorials/many-hosts.md")
    commands = [each.key for each in tutorial if not each.is_python]
    assert len(commands) <= 15
    (block,) = [each for each in code_blocks(ROOT / "README.md", "console") if "ray up" in each]
    remaining = iter(commands)
    assert all(line.partition(" #")[0].strip() in remaining for line in block.splitlines())
    (test,) = [each.text for each in tutorial if each.is_python]
    assert test.replace("    print(report)\n", "") in code_blocks(ROOT / "README.md", "python")
