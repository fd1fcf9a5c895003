"""Selection of the running cluster that a command refers to."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from flashblocks.actors.cluster.run_directory import MARKER_VARIABLE, ROOT_VARIABLE, NameClaim, claim_name
from flashblocks.actors.hosts import start
from flashblocks.cli.discovery import find_cluster, load_endpoints
from flashblocks.cli.output import CommandError
from tests.support.endpoints import write_endpoints


@pytest.fixture
def claims(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, NameClaim]]:
    monkeypatch.setenv(ROOT_VARIABLE, f"/tmp/fbn{os.getpid()}")
    by_name = {name: claim_name(name) for name in ("default", "one", "two")}
    yield by_name
    for each in by_name.values():
        each.directory.remove()
    assert not Path(f"/tmp/fbn{os.getpid()}").exists()


def release(each: NameClaim) -> None:
    each.release()


def test_selects_default_cluster_unless_named(claims: dict[str, NameClaim]) -> None:
    assert find_cluster(None).name == "default"
    assert find_cluster("two").name == "two"
    for each in claims.values():
        release(each)


def test_selects_only_running_cluster_without_name(claims: dict[str, NameClaim]) -> None:
    release(claims["default"])
    with pytest.raises(CommandError, match="several clusters are running; choose one with --name: one, two"):
        find_cluster(None)
    release(claims["one"])
    assert find_cluster(None).name == "two"
    with pytest.raises(CommandError, match="no cluster named 'one' is running; running: two"):
        find_cluster("one")
    release(claims["two"])


def test_endpoints_are_unavailable_while_starting(claims: dict[str, NameClaim]) -> None:
    with pytest.raises(CommandError, match="still starting"):
        load_endpoints(find_cluster("one"))
    write_endpoints(claims["one"].directory.endpoints, name="one")
    assert load_endpoints(find_cluster("one")).name == "one"
    for each in claims.values():
        release(each)


@pytest.mark.parametrize(
    ("address", "is_node"),
    [("127.0.0.1:1", True), ("head.svc:1", True), ("auto", True), ("head:2", False), ("", False)],
)
def test_ray_address_counts_only_on_a_node_of_that_cluster(
    address: str, is_node: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("RAY_ADDRESS", address)
    monkeypatch.setenv("RAY_AUTH_TOKEN", "ab")
    asked = []
    monkeypatch.setattr(start.subprocess, "run", lambda command, **_: asked.append(command))
    raylet = ["/ray/raylet", "-c", "echo; read line", "--gcs-address=192.0.2.1:1"]
    options = {"executable": "/bin/sh", "stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(raylet, **options) as process:
        process.stdout.readline()
        with pytest.raises(CommandError, match="no cluster named 'default'") as raised:
            find_cluster(None)
    with subprocess.Popen(raylet, env={MARKER_VARIABLE: "local"}, **options) as process:
        process.stdout.readline()
        assert address == "auto" or not start.is_node_of_ray_address()  # the machine may have other raylets
    assert (bool(asked), str(raised.value).endswith("--address auto")) == (is_node, is_node)
