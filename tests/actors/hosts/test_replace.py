"""`replace-host` holds the controller's lease, so that it never overlaps with another operation."""

import asyncio
import math

import pytest

from flashblocks.actors.cluster.requests import dispatch, respond
from flashblocks.actors.hosts import ray_cluster
from flashblocks.actors.hosts.lease import OperationLease
from flashblocks.actors.hosts.replace import CannotReplace, replace_host

NO_SPEC = "could not fetch the cluster spec"  # how a replacement fails here once it has begun


class Controller:
    """A controller with a real lease, in a cluster whose agents do not respond."""

    def __init__(self) -> None:
        self.responds = True
        self.error_during_replacement = ""
        lease = OperationLease()
        self._handlers = {"renew-lease": lease.renew, "release-lease": lease.release}

    def request(self, name: str, arguments: dict) -> tuple[object, str]:
        return asyncio.run(respond(dispatch(self._handlers, name, arguments)))

    def begin_rollout(self) -> str:
        return self.request("renew-lease", {"holder": "rollout"})[1]

    def call_all(self, actors: dict, method: str, *arguments, timeout_s: float) -> dict:
        if method == "fetch":
            self.error_during_replacement = self.begin_rollout()
        return {name: self.request(*arguments) for name in actors if self.responds}


@pytest.fixture
def controller(monkeypatch) -> Controller:
    found = Controller()
    monkeypatch.setattr("flashblocks.actors.hosts.lease.LEASE_S", math.inf)
    monkeypatch.setattr(ray_cluster, "actors_by_role", lambda name: (found, {}, {}))
    monkeypatch.setattr(ray_cluster, "call_all", found.call_all)
    return found


def test_is_refused_during_another_operation(controller: Controller) -> None:
    controller.begin_rollout()
    with pytest.raises(CannotReplace, match="another operation is running: rollout"):
        replace_host("x", "10.0.0.2", "10.0.0.9")


def test_excludes_other_operations_until_it_ends(controller: Controller) -> None:
    with pytest.raises(CannotReplace, match=NO_SPEC):
        replace_host("x", "10.0.0.2", "10.0.0.9")
    assert "another operation is running: replace-host" in controller.error_during_replacement
    assert controller.begin_rollout() == ""


def test_proceeds_if_the_controller_was_lost_with_its_host(controller: Controller) -> None:
    controller.responds = False
    with pytest.raises(CannotReplace, match=NO_SPEC):
        replace_host("x", "10.0.0.2", "10.0.0.9")
