"""The timeline of a deployed cluster has every host's events, and each lost host once."""

import json
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest
from websockets.sync.client import ClientConnection, connect

from flashblocks.wire.jsonrpc import request_object
from tests.hosts.deployment import EDGE, HEAD, RUN_DIRECTORY, SEQUENCERS, Deployment, deployed
from tests.hosts.machine import Machine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

WAIT_S_MAX = 180.0
PAGE_PORT = 8090


@pytest.fixture(scope="module")
def site() -> Iterator[Deployment]:
    with deployed("--groups", "3", sequencers=SEQUENCERS[:3], others=()) as site:
        yield site


def timeline(site: Deployment, since: float) -> dict[str, Any]:
    done = site.machines[HEAD].run("flashblocks", "trace", "events", "--since", f"{since:.3f}", "--json")
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def wait_for(site: Deployment, since: float, kind: str) -> list[dict[str, Any]]:
    def find() -> list[dict[str, Any]]:
        return [each for each in timeline(site, since)["events"] if each["kind"] == kind]

    found: list[dict[str, Any]] = wait_until(find, kind, wait_s_max=WAIT_S_MAX)
    return found


@contextmanager
def running_page(host: Machine) -> Iterator[None]:
    options = f"--endpoints-path {RUN_DIRECTORY}/endpoints.json --host {host.address} --port {PAGE_PORT}"
    command = host.wrap_command("sh", "-c", f"flashblocks run page {options} & read -r _; kill $!; wait")
    with subprocess.Popen(command, stdin=subprocess.PIPE):
        yield


def wait_for_on_page(host: Machine, kind: str, target: str) -> None:
    """Open the live page's connection, and wait until it is sent such an event."""

    def try_connect() -> ClientConnection | None:
        with suppress(ConnectionError):
            return connect(f"ws://{host.address}:{PAGE_PORT}", proxy=None, max_size=None)
        return None

    with wait_until(try_connect, "the page is served", wait_s_max=WAIT_S_MAX) as page:
        page.send(json.dumps(request_object("page_follow")))
        deadline = time.monotonic() + WAIT_S_MAX
        while time.monotonic() < deadline:
            sent = json.loads(page.recv(WAIT_S_MAX)).get("params") or {}
            if (kind, target) in [(each["kind"], each["target"]) for each in sent.get("events", ())]:
                return
    pytest.fail(f"the page lists no {kind} of {target}")


def test_crash_on_one_host_and_the_loss_of_two_others(site: Deployment) -> None:
    assert [each["detail"] for each in wait_for(site, 1e9, "operator")] == ["up"]
    since = time.time()
    builder = site.endpoints["groups"][1]["actors"]["builder"]
    site.host_of("sequencer-1").run("kill", "-KILL", str(builder["pid"]))
    lost = site.host_of("sequencer-2")
    lost.kill()
    (event,) = wait_for(site, since, "host-lost")
    assert event["target"] == lost.address and "sequencer-2" in event["detail"]
    assert event["started_at"] <= time.time()
    assert [each["target"] for each in wait_for(site, since, "restart")] == ["sequencer-1/builder"]
    assert [each["target"] for each in wait_for(site, since, "crash")] == ["sequencer-1/builder"]
    (note,) = timeline(site, since)["notes"]
    assert lost.address in note
    survivor = site.host_of("sequencer-0")
    with running_page(survivor):
        wait_for_on_page(survivor, "crash", "sequencer-1/builder")
        wait_for_on_page(survivor, "host-lost", lost.address)  # a second browser
    conductor = site.endpoints["groups"][0]["actors"]["conductor"]

    since = time.time()
    site.machines[EDGE].kill()  # with the controller, and with the first event
    assert [each["target"] for each in wait_for(site, since, "host-lost")] == [site.machines[EDGE].address]

    since = time.time()
    survivor.run("kill", "-STOP", str(conductor["pid"]))
    try:
        assert len(wait_for(site, since, "quorum-lost")) == 1
    finally:
        survivor.run("kill", "-CONT", str(conductor["pid"]))
    assert len(wait_for(site, since, "quorum-back")) == 1
