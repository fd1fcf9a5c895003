"""The steps of `flashblocks rotate-secrets` on real files, with scripted conductors and a virtual clock."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.status import parse_status
from flashblocks.actors.cluster.storage.stored_secrets import SECRET_NAMES, LocalSecrets, read_secrets, write_secrets
from flashblocks.actors.component.secret_files import REFRESH_S
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.actors.links.websocket.connections import REVOCATION_CHECK_S
from flashblocks.actors.operations.secret_rotation import SETTLE_S, rotate_secrets
from tests.support.endpoints import make_endpoints, make_group
from tests.support.virtual_clock import on_virtual_clock

OLD = {"jwt.hex": b"11" * 32, "raft-password": b"22" * 32}
GROUPS = ("a", "b", "c")


class Cluster:
    """A `ManagedCluster` of three groups whose conductors report `raft`."""

    def __init__(self, data_dir: Path) -> None:
        write_secrets(data_dir, OLD)
        self.directory = SimpleNamespace(path=data_dir / "run")
        self.plan = []
        self.raft = {name: {"leader": "a"} for name in GROUPS}
        self.lines = []
        self.progress = self.lines.append
        self._handlers = LocalSecrets(data_dir, lambda: self.plan).requests()

    async def ask_manager(self, request: str, **arguments):
        return await self._handlers[request](**arguments)

    async def reload_secret(self) -> None:
        pass

    def endpoints(self):
        return make_endpoints(jwt_secret="jwt.hex", data_dir=str(self.directory.path.parent))

    def groups(self):
        return [make_group(name, conductor={"rpc": name}) for name in GROUPS]

    async def conductor_status(self, group):
        return parse_status({"name": group.name, "raft": self.raft[group.name]}) if group.name in self.raft else None

    async def status(self, url):
        return None

    def client(self, url: str) -> Cluster:
        return self

    async def call(self, method: str) -> None:
        raise RpcNoResponse(method)


def test_a_phase_lasts_until_every_connection_has_followed():
    assert SETTLE_S > REFRESH_S + REVOCATION_CHECK_S


@pytest.mark.parametrize("names", [SECRET_NAMES, ["jwt.hex"], ["raft-password"]])
@on_virtual_clock
async def test_replaces_the_named_secrets_with_a_member_down(tmp_path, names):
    cluster = Cluster(tmp_path)
    del cluster.raft["c"]
    result = await rotate_secrets(cluster, names, None)
    files = read_secrets(tmp_path)
    assert files.keys() == OLD.keys()
    assert [name for name in OLD if files[name] != OLD[name]] == list(names) == result["rotated"]
    assert [line[:3] for line in cluster.lines] == ["1/3", "2/3", "3/3"]


@pytest.mark.parametrize(("phases", "holder"), [(1, ".next"), (2, "")])
@on_virtual_clock
async def test_second_run_finishes_with_the_same_new_secrets(tmp_path, phases, holder):
    cluster = Cluster(tmp_path)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(rotate_secrets(cluster, SECRET_NAMES, None), (phases - 0.5) * SETTLE_S)
    halfway = read_secrets(tmp_path)
    with pytest.raises(ClusterError, match="first finish it"):
        await rotate_secrets(cluster, SECRET_NAMES, bytes(32))
    assert (await rotate_secrets(cluster, SECRET_NAMES, None))["resumed"]
    assert read_secrets(tmp_path) == {name: halfway[name + holder] for name in OLD}


@on_virtual_clock
async def test_switches_to_a_given_jwt_secret_and_can_be_repeated(tmp_path):
    cluster = Cluster(tmp_path)
    for _ in range(2):
        await rotate_secrets(cluster, ["jwt.hex"], b"\xab" * 32)
        assert read_secrets(tmp_path) == OLD | {"jwt.hex": b"ab" * 32}


@on_virtual_clock
async def test_old_password_stays_accepted_while_a_link_uses_it(tmp_path):
    cluster = Cluster(tmp_path)
    cluster.raft["a"]["outdated_links"] = ["added-by-hand"]
    with pytest.raises(ClusterError, match="links of a to added-by-hand still use an old certificate"):
        await rotate_secrets(cluster, SECRET_NAMES, None)
    assert read_secrets(tmp_path)["raft-password.previous"] == OLD["raft-password"]


@on_virtual_clock
async def test_links_of_a_group_that_is_no_member_do_not_hold_up_the_rotation(tmp_path):
    async def membership(method):
        return {"servers": [{"id": name, "suffrage": 0} for name in ("a", "b")]}

    cluster = Cluster(tmp_path)
    cluster.call = membership
    cluster.raft["b"]["outdated_links"] = ["c"]
    cluster.raft["c"]["outdated_links"] = ["b"]
    await rotate_secrets(cluster, SECRET_NAMES, None)
    assert read_secrets(tmp_path).keys() == OLD.keys()


@pytest.mark.parametrize("reason", ["no quorum", "external binaries", "symbolic link"])
@on_virtual_clock
async def test_refusal_changes_nothing(tmp_path, reason):
    cluster = Cluster(tmp_path)
    if reason == "no quorum":
        cluster.raft = {"a": {"leader": None}}
    elif reason == "external binaries":
        cluster.plan = [SimpleNamespace(component="builder", actor_name="a/builder", settings={"program": {}})]
    else:
        (tmp_path / "jwt.hex").rename(tmp_path / "elsewhere")
        (tmp_path / "jwt.hex").symlink_to("elsewhere")
    with pytest.raises(ClusterError, match=reason):
        await rotate_secrets(cluster, SECRET_NAMES, None)
    assert read_secrets(tmp_path) == OLD
    if reason != "no quorum":
        await rotate_secrets(cluster, ["raft-password"], None)
        assert read_secrets(tmp_path)["raft-password"] != OLD["raft-password"]
