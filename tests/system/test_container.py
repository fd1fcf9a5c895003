"""The Dockerfile's command, run as a container engine would: as PID 1, without root, in namespaces of its own."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.cluster.reaper import descendants
from tests.system.namespaces import MACHINE_ADDRESS, Namespace, machine_and_neighbour

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(300)]

DOCKERFILE = (Path(__file__).parents[2] / "Dockerfile").read_text()
ACCOUNT = "0x" + "12" * 20
ENTER = """
mount -t tmpfs -o size=64m shm /dev/shm  # Docker's default size
mount -t tmpfs -o mode=1777 home /mnt
exec setpriv --reuid {user} --regid {user} --clear-groups --no-new-privs {read_access} \
    env -i PATH={path} HOME=/mnt TMPDIR=/mnt FLASHBLOCKS_RUN_ROOT=/mnt/run "$@"
"""
READ_ACCESS = "--inh-caps +dac_read_search --ambient-caps +dac_read_search"  # Python may be installed under /root
POST = """
import sys, urllib.request
request = urllib.request.Request(sys.argv[1], sys.argv[2].encode(), {"Origin": sys.argv[1]})
print(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).read().decode())
"""


def instruction(name: str) -> str:
    (value,) = re.findall(rf"^{name} (.*)$", DOCKERFILE, re.M)
    return value


def call(client: Namespace, port: int, method: str, *params: Any) -> Any:
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params})
    response = json.loads(client.run(sys.executable, "-c", POST, f"http://{MACHINE_ADDRESS}:{port}", body))
    assert "result" in response, response
    return response["result"]


def test_container_serves_its_neighbour_and_stops_on_sigterm() -> None:
    path = f"{Path(sys.executable).parent}:/usr/bin:/bin"
    enter = ENTER.format(user=instruction("USER"), path=path, read_access=READ_ACCESS)
    unshare = (
        "unshare",
        "--pid",
        "--mount",
        "--ipc",
        "--uts",
        "--mount-proc",
        "--kill-child",
        "sh",
        "-ec",
        enter,
        "sh",
    )
    with machine_and_neighbour() as (container, neighbour):
        command = container.command(*unshare, *json.loads(instruction("ENTRYPOINT")))
        with subprocess.Popen(command, cwd="/", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as engine:
            try:
                assert engine.stdout is not None
                output = ""
                while "development methods" not in output and (line := engine.stdout.readline()):
                    output += line
                assert "WARNING: development methods are on for anyone" in output, output
                init = descendants(engine.pid)[0]
                status = Path(f"/proc/{init}/status").read_text()
                assert re.search(r"^NSpid:.*\t1$", status, re.M) and f"Uid:\t{instruction('USER')}\t" in status
                assert container.exposed_ports() == set(map(int, instruction("EXPOSE").split()))

                funded = call(neighbour, 8545, "eth_accounts")
                assert call(neighbour, 8545, "eth_sendTransaction", {"from": funded[0], "to": funded[1]})
                call(neighbour, 8545, "anvil_setBalance", ACCOUNT, "0x5")
                assert call(neighbour, 8545, "eth_getBalance", ACCOUNT, "pending") == "0x5"
                call(neighbour, 8545, "anvil_impersonateAccount", ACCOUNT)
                assert call(neighbour, 8545, "eth_sendTransaction", {"from": ACCOUNT, "to": ACCOUNT, "gas": "0x5208"})
                assert call(neighbour, 8090, "page_load") is True

                signalled_at = time.monotonic()
                os.kill(init, signal.SIGTERM)
                output = engine.stdout.read()
                assert engine.wait() == 0, output
                assert "stopping the cluster" in output and "Traceback" not in output
                print(f"stopped after {time.monotonic() - signalled_at:.1f} s: {output[-200:]}")
            finally:
                engine.kill()
