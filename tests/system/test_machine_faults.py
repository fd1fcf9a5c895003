"""Real clusters whose EVM fails, or whose machine restricts native code, TLS or the file system."""

import json
import os
import resource
import signal
import tempfile
import time
from pathlib import Path

import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.execution.evm.assembler import assemble
from tests.support.file_systems import tmpfs, without_shared_mappings
from tests.system.private_cluster import WAIT_S_MAX, call, cluster, run

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

EC_MUL = f"0x{7:040x}"
P256_VERIFY = f"0x{0x100:040x}"
CONTRACT = "0x" + "c0" * 20
BROKEN_PRECOMPILE = """
import sys

if "flashblocks.actors.local.fast_start.worker_server" in sys.orig_argv:
    import ctypes, resource
    from flashblocks.execution.evm import precompiles

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    precompiles.p256_verify = lambda data: {fault}
"""
SMALL_WASM_MEMORY = """
import sys

if "flashblocks.actors.local.fast_start.worker_server" in sys.orig_argv:
    import wasmtime

    class SmallStore(wasmtime.Store):
        def __init__(self, engine):
            super().__init__(engine)
            self.set_limits(memory_size=8 << 20)

    wasmtime.Store = SmallStore
"""
POLICY_WITHOUT_ED25519 = """
openssl_conf = init
[init]
ssl_conf = ssl
[ssl]
system_default = defaults
[defaults]
SignatureAlgorithms = ECDSA+SHA256:RSA-PSS+SHA256
"""


def eventually(probe):
    deadline = time.monotonic() + WAIT_S_MAX
    while not (found := probe()):
        assert time.monotonic() < deadline
        time.sleep(0.2)
    return found


def logged(endpoints, event):
    lines = [line for log in Path(endpoints["log_dir"]).glob("*.jsonl") for line in log.read_text().splitlines()]
    return [json.loads(line) for line in lines if event in line and line.endswith("}")]


def restarts(data_dir, component):
    groups = json.loads((data_dir / "endpoints.json").read_text())["groups"]
    return [group["actors"][component]["restarts"] for group in groups]


def send(endpoints, account, to, data="0x"):
    message = {"from": endpoints["accounts"][account]["address"], "to": to, "data": data, "gas": hex(2_000_000)}
    return call(endpoints["rpc"]["http"], "eth_sendTransaction", message)


def status_of(endpoints, tx_hash):
    return eventually(lambda: call(endpoints["rpc"]["http"], "eth_getTransactionReceipt", tx_hash))["status"]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("groups", "fault", "cause"),
    [(1, "ctypes.string_at(0)", "Segmentation fault"), (3, "1 / 0", "ZeroDivisionError: division by zero")],
)
def test_transaction_that_crashes_a_builder_twice_is_dropped(tmp_path, monkeypatch, groups, fault, cause):
    (tmp_path / "sitecustomize.py").write_text(BROKEN_PRECOMPILE.format(fault=fault))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with cluster(tmp_path / "data", "--groups", groups, "--proxies", 1) as (endpoints, _):
        crashing = send(endpoints, 0, P256_VERIFY, "0x" + "00" * 160)
        assert status_of(endpoints, send(endpoints, 1, CONTRACT)) == "0x1"
        eventually(lambda: logged(endpoints, '"transaction dropped"'))
        reason = f"it crashed an execution client 2 times ({cause})"
        eventually(lambda: reason in " ".join(run("trace", crashing, check=False).stdout.split()))
        assert status_of(endpoints, send(endpoints, 0, CONTRACT)) == "0x1", "the nonce is free again"
        assert max(restarts(tmp_path / "data", "builder")) == 2


@pytest.mark.extended
def test_trap_in_revm_falls_back_and_a_crash_is_still_reported(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(SMALL_WASM_MEMORY)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with cluster(tmp_path / "data", "--groups", 1, "--proxies", 1) as (endpoints, _):
        url = endpoints["rpc"]["http"]
        pid = endpoints["rpc_nodes"][0]["pid"]
        # revm keeps doubling its buffer, needs 15 MB, and traps when its memory cannot grow.
        writes = " ".join(f"7 {at} mstore" for at in (1_000_000, 2_000_000, 3_000_000, 4_000_000, 4_000_256))
        overrides = {CONTRACT: {"code": "0x" + assemble(f"{writes} 32 4000000 return").hex()}}
        assert int(call(url, "eth_call", {"to": CONTRACT}, "latest", overrides), 16) == 7
        assert "unreachable" in eventually(lambda: logged(endpoints, "wasm EVM failed"))[0]["error"]
        resource.prlimit(pid, resource.RLIMIT_CORE, (0, 0))
        os.kill(pid, signal.SIGSEGV)
        (crash,) = eventually(lambda: logged(endpoints, "the previous process crashed"))
        assert "Segmentation fault" in crash["report"]


@pytest.mark.release  # its run directory does not show the ports that parallel tests have reserved
def test_cluster_runs_with_noexec_temporary_and_run_directories(monkeypatch):
    # pytest's directory is too long for Ray's sockets.
    with tempfile.TemporaryDirectory(dir="/tmp") as parent, tmpfs(Path(parent, "n"), "noexec,mode=700") as directory:
        monkeypatch.setenv("TMPDIR", str(directory))
        monkeypatch.setenv(ROOT_VARIABLE, str(directory))
        with cluster(directory / "data", "--groups", 1, "--proxies", 1) as (endpoints, _):
            data = "0x" + "".join(f"{word:064x}" for word in (1, 2, 2))
            assert status_of(endpoints, send(endpoints, 0, EC_MUL, data)) == "0x1"
            assert restarts(directory / "data", "builder") == [0]
            assert logged(endpoints, "wasm EVM unavailable") == []


@pytest.mark.extended
def test_openssl_policy_without_ed25519_is_named_unless_there_is_no_link(tmp_path, monkeypatch):
    (tmp_path / "openssl.cnf").write_text(POLICY_WITHOUT_ED25519)
    monkeypatch.setenv("OPENSSL_CONF", str(tmp_path / "openssl.cnf"))
    with pytest.raises(AssertionError, match="Ed25519"), cluster(tmp_path / "two", "--groups", 2, "--proxies", 1):
        pass
    with cluster(tmp_path / "one", "--groups", 1, "--proxies", 1) as (endpoints, _):
        assert status_of(endpoints, send(endpoints, 0, CONTRACT)) == "0x1"


@pytest.mark.extended
def test_data_directory_without_shared_mappings_is_refused(tmp_path):
    with (
        without_shared_mappings(tmp_path / "share") as share,
        pytest.raises(AssertionError, match=r"--data-dir \S+ the file system does not support shared memory"),
        cluster(share / "new"),
    ):
        pass
