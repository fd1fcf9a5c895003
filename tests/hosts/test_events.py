"""The timeline of a deployed cluster has every host's events, and each lost host once."""

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.hosts.deployment import EDGE, HEAD, SEQUENCERS, Deployment, deployed
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

WAIT_S_MAX = 180.0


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

    since = time.time()
    site.machines[EDGE].kill()  # with the controller, and with the first event
    assert [each["target"] for each in wait_for(site, since, "host-lost")] == [site.machines[EDGE].address]
