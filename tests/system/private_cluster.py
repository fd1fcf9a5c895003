"""A real cluster that one test starts on its own data directory, and the commands and calls that it sends there."""

import json
import os
import time
import urllib.request
from contextlib import contextmanager

from flashblocks.actors.cluster.run_directory import run_root
from tests.system.command_line import flashblocks, running_cluster

NAME = f"dir-{os.getpid()}"
WAIT_S_MAX = 120


def run(*arguments, check=True):
    return flashblocks(*map(str, arguments), "--name", NAME, root=run_root(), check=check)


@contextmanager
def cluster(data_dir, *options):
    """Yield the endpoints of a cluster, and what `up` printed to stderr."""
    with running_cluster("--data-dir", data_dir, "--no-page", *options, name=NAME) as started:
        yield started.endpoints, started.notices


def call(url, method, *params):
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).encode()
    request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
        reply = json.load(response)
    assert "error" not in reply, reply["error"]
    return reply["result"]


def wait_for_status(condition):
    """Return the exit status and the result of the first `status --json` for which `condition` holds."""
    deadline = time.monotonic() + WAIT_S_MAX
    while True:
        done = run("status", "--json", check=False)
        status = json.loads(done.stdout)
        if condition(status):
            return done.returncode, status
        assert time.monotonic() < deadline, done.stderr
