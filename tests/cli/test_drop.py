"""`flashblocks drop`: argument validation, which nodes it calls, and its output."""

import asyncio
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
import structlog

from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.links.jsonrpc.operator_methods import require_token
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.cli import drop
from flashblocks.cli.main import main
from flashblocks.wire.jsonrpc import RpcError
from tests.support.endpoints import make_endpoints

SECRET = b"\x5a" * 32
HASH = "0x" + "ab" * 32
ACCOUNT = "0x" + "cd" * 20

Handler = Callable[..., Any]


class AdminServers:
    """Fake admin RPC servers. They run on a separate event loop, because the command runs its own."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._thread = Thread(target=self.loop.run_forever)
        self._thread.start()
        self.servers: list[RpcServer] = []

    def start(self, name: str, handler: Handler) -> dict[str, str]:
        async def drop_transaction(tx_hash: str) -> Any:
            return handler(tx_hash)

        async def drop_sender(account: str) -> Any:
            return handler(account)

        async def clear() -> Any:
            return handler()

        methods = {
            "admin_dropTransaction": drop_transaction,
            "admin_dropSenderTransactions": drop_sender,
            "admin_clearTxpool": clear,
        }
        server = RpcServer("127.0.0.1", 0, require_token(SECRET, methods), name=name, log=structlog.get_logger())
        asyncio.run_coroutine_threadsafe(server.start(), self.loop).result(10)
        self.servers.append(server)
        return {"name": name, "http": server.url}

    def close(self) -> None:
        for server in self.servers:
            asyncio.run_coroutine_threadsafe(server.close(), self.loop).result(10)
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(10)
        self.loop.close()


@pytest.fixture
def servers() -> Iterator[AdminServers]:
    started = AdminServers()
    yield started
    started.close()


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The fake endpoints.json that the command finds for the running cluster."""
    (tmp_path / "jwt.hex").write_text(SECRET.hex())
    found: dict[str, Any] = {"jwt_secret": str(tmp_path / "jwt.hex"), "rpc_nodes": [], "ingress": []}
    monkeypatch.setattr(drop, "find_cluster", lambda name: RunDirectory(name or "dropping"))
    monkeypatch.setattr(drop, "load_endpoints", lambda run: make_endpoints(**found))
    return found


def test_calls_every_rpc_node_and_counts_each_transaction_once(
    servers: AdminServers, cluster: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    requests: list[str] = []
    cluster["rpc_nodes"] = [
        servers.start("rpc-0", lambda what="all": requests.append(what) or {HASH: True, ACCOUNT: [HASH]}.get(what, 3)),
        servers.start("rpc-1", lambda what="all": requests.append(what) or {HASH: False, ACCOUNT: []}.get(what, 0)),
    ]
    assert main(["drop", HASH]) == 0
    assert main(["drop", ACCOUNT]) == 0
    assert main(["drop", "all", "--json"]) == 0
    assert requests == [HASH, HASH, ACCOUNT, ACCOUNT, "all", "all"]
    first, second, *rest = capsys.readouterr().out.splitlines()
    assert (first, second, json.loads("".join(rest))) == ("dropped 1", "dropped 1", {"dropped": 3})


@pytest.mark.parametrize(("pasted", "sent"), [(HASH[2:], HASH), (f" {ACCOUNT.upper()}\n", ACCOUNT)])
def test_accepts_pasted_forms(pasted: str, sent: str, servers: AdminServers, cluster: dict[str, Any]) -> None:
    cluster["rpc_nodes"] = [servers.start("rpc-0", lambda what: what == sent)]
    assert main(["drop", pasted]) == 0


def test_calls_ingresses_without_rpc_node(
    servers: AdminServers, cluster: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    cluster["ingress"] = [servers.start("ingress-0", lambda *_: False)]
    assert main(["drop", HASH]) == 1
    assert "no matching pending transaction" in capsys.readouterr().out


def test_error_names_node_that_failed(
    servers: AdminServers, cluster: dict[str, Any], capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    def reject(*_: Any) -> Any:
        raise RpcError(-32000, "dropped here and in 1 of 2 pools; not in http://there")

    cluster["rpc_nodes"] = [servers.start("rpc-0", reject), servers.start("rpc-1", lambda *_: True)]
    assert main(["drop", HASH]) == 1
    assert "rpc-0: dropped here and in 1 of 2 pools; not in http://there" in capsys.readouterr().err
    other = tmp_path / "other.hex"
    other.write_text("11" * 32)
    assert main(["drop", HASH, "--jwt-secret", str(other)]) == 1
    assert "rpc-1: admin_dropTransaction is for operators: invalid token" in capsys.readouterr().err


@pytest.mark.parametrize("what", ["everything", "0x12", "ab" * 33, "0x" + "ab" * 33])
def test_rejects_argument_that_is_not_hash_or_address(
    what: str, cluster: dict[str, Any], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["drop", what]) == 1
    assert "expected a transaction hash, an address or 'all'" in capsys.readouterr().err


def test_missing_secret_error_suggests_option(
    cluster: dict[str, Any], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "jwt.hex").unlink()
    assert main(["drop", HASH]) == 1
    assert "--jwt-secret" in capsys.readouterr().err
