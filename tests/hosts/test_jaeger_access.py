"""Only the cluster's current hosts can write to the head's Jaeger. All commands run with an HTTP proxy that is down."""

import json
import shutil
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from flashblocks.actors.cluster.jaeger import JAEGER, OTLP_PORT, STANDARD_JAEGER, JaegerError, find_jaeger
from tests.hosts.deployment import EDGE, HEAD, OPERATOR, SEQUENCERS, SPARE
from tests.hosts.machines import Machines
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(1200)]

SEQUENCER, SECOND_SEQUENCER = SEQUENCERS[:2]
PROGRAM = "/root/own-jaeger"
TOKEN = "/root/.ray/auth_token"
WAIT_S_MAX = 180.0
PROXY = dict.fromkeys(("http_proxy", "HTTPS_PROXY", "all_proxy", "grpc_proxy"), "http://127.0.0.1:1")
"""Nothing listens there, so whatever uses the proxy fails."""
START_HEAD = ("ray", "start", "--restart", "--head", "--gcs-storage", "rocksdb:/root/gcs")


class Site:
    """Hosts on which Ray runs, without Ray's launcher."""

    def __init__(self, machines: Machines) -> None:
        self.machines = machines

    def run(self, name: str, *words: str) -> str:
        return self.machines[name].run(sys.executable, "-m", "flashblocks.cli.main", *words, **PROXY).stdout

    def join(self, name: str, *roles: str) -> None:
        (token := self.machines[name].file(TOKEN)).parent.mkdir(exist_ok=True)
        shutil.copy(self.machines[HEAD].file(TOKEN), token)
        resources = json.dumps(dict.fromkeys(roles, 1))
        self.run(name, "ray", "start", "--head-address", self.machines.address(HEAD), "--resources", resources)

    def up(self, groups: int) -> None:
        options = (f"--groups={groups}", "--proxies", "1", "--data-dir", "/root/data", "--jaeger", PROGRAM)
        self.run(HEAD, "up", "--address", "auto", "--detach", *options)

    def wait_for_writers(self, *expected: str) -> None:
        """Wait until Jaeger's collector responds on exactly these hosts, and on the head."""
        url = f"http://{self.machines.address(HEAD)}:{OTLP_PORT}"

        def writers() -> set[str]:
            return {each.name for each in self.machines if not each.run("curl", "-sm5", url, check=False).returncode}

        wait_until(lambda: writers() == {HEAD, *expected}, f"the writers are {expected}", wait_s_max=WAIT_S_MAX)

    def wait_for_spans(self) -> None:
        def has_spans() -> bool:
            services = self.machines[HEAD].run("curl", "-sm5", f"{STANDARD_JAEGER}/api/services", check=False).stdout
            return '"conductor"' in services and '"rpc-node"' in services

        wait_until(has_spans, "Jaeger has the hosts' spans", wait_s_max=WAIT_S_MAX)

    def jaeger_addresses(self) -> set[str]:
        """Return the addresses of Jaeger's own TCP and UDP ports."""
        lines = self.machines[HEAD].run("ss", "-Hltnup").stdout.splitlines()
        return {line.split()[4].rpartition(":")[0] for line in lines if Path(PROGRAM).name in line}


@contextmanager
def with_ray_head(workers: Sequence[str]) -> Iterator[Site]:
    try:
        program, _ = find_jaeger(JAEGER)
    except JaegerError:
        pytest.skip(f"no {JAEGER} on the PATH")
    with Machines((OPERATOR, HEAD, *workers)) as machines:
        shutil.copy(program, machines[HEAD].file(PROGRAM))
        site = Site(machines)
        site.run(HEAD, "ray", "token")
        site.run(HEAD, *START_HEAD)
        yield site


def test_access_follows_scale_and_replace_host() -> None:
    with with_ray_head((SEQUENCER, SECOND_SEQUENCER, EDGE, SPARE)) as site:
        site.join(SEQUENCER, "sequencer")
        site.join(EDGE, "edge")
        site.up(groups=1)
        site.wait_for_spans()
        assert site.jaeger_addresses() == {"127.0.0.1"}
        site.join(SECOND_SEQUENCER, "sequencer")
        site.join(SPARE, "edge")
        site.wait_for_writers(SEQUENCER, EDGE)

        site.run(HEAD, "replace-host", site.machines.address(EDGE), site.machines.address(SPARE))  # and the controller
        site.wait_for_writers(SEQUENCER, SPARE)
        site.run(HEAD, "scale", "--groups", "2")
        site.wait_for_writers(SEQUENCER, SECOND_SEQUENCER, SPARE)
        site.run(HEAD, "scale", "--groups", "1")
        site.wait_for_writers(SEQUENCER, SPARE)
        site.run(HEAD, *START_HEAD)
        site.wait_for_writers(SEQUENCER, SPARE)
        site.wait_for_spans()
