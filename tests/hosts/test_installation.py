"""cluster.yaml installs three hosts for real, and the chain survives their upkeep."""

import http.server
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from web3 import HTTPProvider, Web3

from flashblocks.actors.component.version import VERSION
from tests.clients.first_transaction import first_transactions
from tests.hosts import operator_steps as steps
from tests.hosts.deployment import (
    DATA_DIRECTORY,
    EDGE,
    HEAD,
    NAME,
    OPERATOR,
    RUN_DIRECTORY,
    SEQUENCERS,
    SOURCES,
    UP_S_MAX,
    Deployment,
    deployed,
    download_packages,
)
from tests.hosts.machine import HOME, VENV
from tests.hosts.network import REPOSITORY
from tests.support.endpoints import make_snapshot
from tests.support.installations import PREVIOUS_RELEASE, check_out_release
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(1800)]

SEQUENCER = SEQUENCERS[0]
SECOND_OPERATOR = "operator-2"
SETTING = "builder.max_gas_per_txn=5000000"
API_KEY = "key-of-the-collector"
RAY_LOGS = "/tmp/ray/session_latest/logs"
DRIVER = f"""
import ray
ray.init(namespace="flashblocks/{NAME}")
assert ray.get(ray.get_actor("sequencer-0/conductor").status.remote())["component"] == "conductor"
"""
UP = ("up", "--address", "auto", "--detach", "--data-dir", DATA_DIRECTORY)
FAILING_COMMANDS = [
    (HEAD, (*UP, "--name", NAME)),
    (HEAD, (*UP, "--name", "second", "--port-offset", "1000")),  # the same data directory
    (HEAD, ("up", "--address", "auto", "--detach", "--name", "second", "--groups", "1")),  # the same ports
    (SEQUENCER, ("up", "--detach", "--name", "local", "--data-dir", DATA_DIRECTORY)),
    (SEQUENCER, ("up", "--detach", "--name", NAME)),
    (SEQUENCER, ("down", "--name", NAME, "--address", "no address")),
    (HEAD, ("ray", "start", "--restart", "--head")),  # without its GCS storage
    (SEQUENCER, ("ray", "start", "--restart", "--head-address", HEAD, "--edge", "unknown-host")),
    (HEAD, ("rollout",)),  # one group is too few
    (HEAD, ("rollout", "--python", "/missing/python")),
    (HEAD, ("scale", "--groups", "99")),
    (HEAD, ("replace-host", "10.0.0.1", "10.0.0.2")),
    (HEAD, ("rotate-secrets", "--new-jwt-secret", "/missing/secret")),
    (HEAD, ("rewind", "99999999", "--reason", "test", "--yes")),
    (HEAD, ("leader", "transfer")),
    (SEQUENCER, ("backup", DATA_DIRECTORY)),
    (HEAD, ("restore", f"{HOME}/backup", "--address", "auto", "--data-dir", DATA_DIRECTORY)),
    (SEQUENCER, ("restore", "/missing/backup", "--data-dir", DATA_DIRECTORY)),
]


@pytest.fixture(scope="module")
def site() -> Iterator[Deployment]:
    options = ("--groups", "1", "--round-trip", "30", "--set", SETTING)
    with deployed(*options, sequencers=[SEQUENCER], others=[SECOND_OPERATOR], installs=True) as found:
        yield found


@pytest.mark.extended
def test_actors_run_from_the_installation_of_ray_up(site: Deployment) -> None:
    assert first_transactions(site.endpoints["rpc"]["http"], count=3, key=site.keys[0])["transfers"] == 3
    for name in (SEQUENCER, EDGE):
        assert f"{VENV}/lib/" in site.machines[name].run("pgrep", "-a", "-x", "raylet").stdout
    (quorum, rpc, stream) = steps.wait_until_whole(site)["warnings"]
    assert quorum.startswith(f"losing {site.machines.address(SEQUENCER)} alone would lose the quorum")
    assert rpc.startswith(f"losing {site.machines.address(EDGE)} would end all RPC")
    assert "stream" in stream


@pytest.mark.extended
def test_no_secret_crosses_the_network_and_rays_own_tools_work(site: Deployment) -> None:
    site.run_as_operator("ray", "exec", "cluster.yaml", "ray status")
    site.machines[EDGE].run("sh", "-c", 'eval "$(flashblocks env)" && python -c "$0"', DRIVER)
    site.capture.add_secrets(SEQUENCER, DATA_DIRECTORY)
    assert site.capture.exposed_secrets() == set()


@pytest.mark.extended
def test_refused_commands_change_nothing(site: Deployment) -> None:
    def files() -> dict:
        directories = [
            site.machines[name].file(path) for name in site.workers for path in (DATA_DIRECTORY, RUN_DIRECTORY)
        ]
        paths = [path for directory in directories for path in directory.iterdir()]
        return {path: path.is_file() and path.name != "endpoints.json" and path.read_bytes() for path in paths}

    site.machines[HEAD].run("flashblocks", "backup", f"{HOME}/backup")
    before = files()
    with steps.no_restarts(site):
        for host, words in FAILING_COMMANDS:
            done = site.machines[host].run("flashblocks", *words, check=False, timeout_s=UP_S_MAX)
            print(f"{host}$ flashblocks {' '.join(words)}\n{done.stdout}{done.stderr}")
            assert done.returncode, words
            assert "--help" not in done.stderr, "the command line must be valid"
            assert files() == before, words


@pytest.mark.extended
def test_hosts_get_exactly_each_tree_with_the_released_file_and_then_with_ours(
    site: Deployment, tmp_path: Path
) -> None:
    site.copy_sources(launcher=check_out_release(PREVIOUS_RELEASE, tmp_path, "cluster.yaml") / "cluster.yaml")
    steps.install_tree(site, "newer", 0)
    site.copy_sources()
    steps.install_tree(site, "older", 30)


@pytest.mark.release
def test_failing_setup_command_shuts_down_no_worker(site: Deployment) -> None:
    config = site.machines[OPERATOR].file(f"{SOURCES}/cluster.yaml")
    text = config.read_text()
    head = site.machines[HEAD]
    offset = len(head.run("cat", f"{RAY_LOGS}/monitor.log").stdout)

    def has_kept_every_worker() -> bool:
        # The previous autoscaler has the same log, and attempts the update too until `ray up` restarts the head.
        log = head.run("cat", f"{RAY_LOGS}/monitor.log").stdout[offset:].partition("Starting monitor")[2]
        return all(f"flashblocks keeps the worker {site.machines.address(name)}," in log for name in site.workers)

    with steps.no_restarts(site):
        config.write_text(text.replace("worker_setup_commands: []", "worker_setup_commands: [exit 1]"))
        site.run_as_operator("ray", "up", "-y", "cluster.yaml")
        config.write_text(text)
        try:
            wait_until(has_kept_every_worker, "the new autoscaler keeps every worker", wait_s_max=steps.INSTALL_S_MAX)
        finally:
            print(head.run("sh", "-c", f"tail -n 40 {RAY_LOGS}/monitor*", check=False).stdout)
    steps.change_ssh_key(site)


@pytest.mark.release
def test_second_operator_updates_the_hosts(site: Deployment) -> None:
    steps.work_from_another_machine(site, SECOND_OPERATOR)


@pytest.mark.release
def test_ray_returns_after_its_agent_on_the_head_dies(site: Deployment) -> None:
    steps.kill_ray_agent_on_head(site)


@pytest.mark.extended
def test_rebooted_head_finds_the_cluster_and_up_kills_nothing(site: Deployment) -> None:
    steps.reboot_head(site)


@pytest.mark.release
def test_next_start_has_the_stored_options_and_the_collectors_headers(site: Deployment) -> None:
    senders = set()

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            is_authorized = self.headers.get("x-api-key") == API_KEY
            if self.rfile.read(int(self.headers["Content-Length"])) and is_authorized:
                senders.add(self.client_address[0])
            self.send_response(200 if is_authorized else 401)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_) -> None:
            pass

    head = site.machines[HEAD]

    def restart(stopping: str, url: str) -> str:
        assert "actors stopped" in site.machines[stopping].run("flashblocks", "down").stdout
        words = ("flashblocks", *UP, "--name", NAME, "--otlp", url)
        return head.run(*words, timeout_s=UP_S_MAX, OTEL_EXPORTER_OTLP_HEADERS=f"x-api-key={API_KEY}").stderr

    head.run("rm", "-rf", RUN_DIRECTORY)  # as after a reboot
    assert "a loopback address means that host" in restart(HEAD, "http://127.0.0.1:4318")
    with http.server.ThreadingHTTPServer((site.machines.outside_address, 0), Collector) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            said = restart(EDGE, "http://{}:{}".format(*server.server_address))
            wait_until(lambda: senders == {site.machines.address(name) for name in site.workers})
        finally:
            server.shutdown()
    assert "collector" not in said
    assert "--round-trip 30 is applied" in said
    assert f"--set {SETTING} is applied" in said
    for name in site.workers:
        assert site.machines[name].run("grep", "-rl", API_KEY, "/tmp/ray", check=False).stdout == ""


@pytest.mark.release
def test_upgrade_with_a_stop_goes_back_to_a_release_and_forward_again(site: Deployment, tmp_path: Path) -> None:
    released = check_out_release(PREVIOUS_RELEASE, tmp_path)
    download_packages(released)
    url = site.endpoints["rpc"]["http"]
    eth = Web3(HTTPProvider(url)).eth
    for name, tree, release in (
        ("back", released, PREVIOUS_RELEASE),
        ("forward", REPOSITORY, VERSION.release.partition("+")[0]),
    ):
        sealed = eth.get_block("latest")
        site.run_as_operator("ray", "exec", "cluster.yaml", "flashblocks down --stop-ray")
        site.copy_sources(tree=tree, launcher=tree / "cluster.yaml")
        steps.update_hosts(site, name, 1)
        site.up("--wait", "300", "--groups", "1")
        statuses = make_snapshot(steps.wait_until_whole(site)).statuses.values()
        assert {each.version.release for each in statuses} == {release}
        assert first_transactions(url, count=3, key=site.keys[0])["transfers"] == 3
        assert eth.get_block(sealed["number"])["hash"] == sealed["hash"]
