"""The watchdog restarts Ray after a crash, but not after a graceful stop.

Ray is faked by a script that leaves a process named ``raylet`` running, as ``ray start`` does.
"""

import fcntl
import os
import shutil
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from flashblocks.actors.cluster.reaper import descendants
from flashblocks.actors.hosts import ray_watchdog
from flashblocks.actors.hosts.ray_watchdog import WatchdogConfig, WatchdogFiles, launch
from flashblocks.wire.durable import write_file
from tests.support.waiting import wait_until
from tests.tracing.broken_sinks import CONDITIONS, broken_stream

WAIT_S_MAX = 40.0
FAKE_RAY_SCRIPT = """#!/bin/sh
echo Ray is starting || exit 1
{directory}/raylet 1000 >/dev/null 2>&1 &
until read -r name < /proc/$!/comm && [ "$name" = raylet ]; do :; done  # as `ray start` waits for it
for other in log_monitor.py gcs_server; do
    [ -e {directory}/$other ] || continue
    {directory}/$other 1000 >/dev/null 2>&1 &
    until read -r name < /proc/$!/comm && [ "$name" = $other ]; do :; done
done
echo started >> {directory}/starts
"""


def config_for(script: Path, *, again: bool = True) -> WatchdogConfig:
    return WatchdogConfig(command=[str(script)], environment={}, again=again)


class WatchedRay:
    def __init__(self, tmp_path: Path, *, again: bool = True) -> None:
        shutil.copy("/bin/sleep", tmp_path / "raylet")
        script = tmp_path / "ray"
        script.write_text(FAKE_RAY_SCRIPT.format(directory=tmp_path))
        script.chmod(0o700)
        self.starts = tmp_path / "starts"
        self.files = WatchdogFiles("10.0.0.11")
        self.process = launch(self.files, config_for(script, again=again))
        wait_until(self.is_running)

    def is_running(self) -> bool:
        return self.files.read_status() == (self.process.pid, True)

    def raylet(self, name: str = "raylet") -> int:
        found = [pid for pid in descendants(self.process.pid) if Path(f"/proc/{pid}/comm").read_text() == f"{name}\n"]
        assert len(found) == 1
        return found[0]


@pytest.fixture
def watched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[WatchedRay]:
    monkeypatch.setenv("HOME", str(tmp_path))
    ray = WatchedRay(tmp_path)
    yield ray
    if ray.process.poll() is None:
        ray.process.terminate()
        ray.process.wait(WAIT_S_MAX)


def test_status_probe_does_not_pass_for_another_watchdog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    files = WatchdogFiles("10.0.0.11")
    files.create_root()
    with files.lock.open("w") as probe:
        fcntl.flock(probe, fcntl.LOCK_SH)
        monkeypatch.setattr(ray_watchdog.time, "sleep", lambda _: probe.close())
        descriptor = files.try_lock()
    assert descriptor is not None
    assert files.try_lock() is None
    os.close(descriptor)


@pytest.mark.extended
def test_restarts_killed_raylet(watched: WatchedRay) -> None:
    first = watched.raylet()
    os.kill(first, signal.SIGKILL)
    wait_until(lambda: watched.starts.read_text().count("started") == 2 and watched.is_running())
    assert watched.raylet() != first


def test_does_not_restart_gracefully_stopped_raylet(watched: WatchedRay) -> None:
    os.kill(watched.raylet(), signal.SIGTERM)
    assert watched.process.wait(WAIT_S_MAX) == 0
    assert watched.files.read_status() is None
    assert watched.starts.read_text().count("started") == 1
    assert not watched.files.lock.exists()


def test_stopping_watchdog_stops_ray(watched: WatchedRay) -> None:
    raylet = watched.raylet()
    watched.process.terminate()
    assert watched.process.wait(WAIT_S_MAX) == 0
    assert not Path(f"/proc/{raylet}").exists()


def test_second_watchdog_exits_without_affecting_first(watched: WatchedRay) -> None:
    config = WatchdogConfig(command=["/bin/false"], environment={})
    second: subprocess.Popen[bytes] = launch(watched.files, config)
    assert second.wait(WAIT_S_MAX) == 1
    assert watched.is_running()


def start_foreground_watchdog(watched: WatchedRay) -> subprocess.Popen[bytes]:
    """Start a second watchdog in the foreground, as a systemd unit does, and wait until it detects the first."""
    script = f"""
import sys
from pathlib import Path
from flashblocks.actors.hosts.ray_watchdog import WatchdogFiles, WatchdogConfig, run_in_foreground
config = WatchdogConfig(command=[{str(watched.starts.with_name("ray"))!r}], environment={{}})
sys.exit(run_in_foreground(WatchdogFiles("10.0.0.11"), config))
"""
    process = subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE)
    assert process.stdout is not None
    assert b"another watchdog" in process.stdout.readline()
    return process


@pytest.mark.extended
def test_foreground_watchdog_waits_for_existing_one_and_exits_with_it(watched: WatchedRay) -> None:
    with start_foreground_watchdog(watched) as unit:
        watched.process.terminate()
        assert watched.process.wait(WAIT_S_MAX) == 0
        assert unit.wait(WAIT_S_MAX) == 0
    assert watched.starts.read_text().count("started") == 1


@pytest.mark.extended
def test_foreground_watchdog_replaces_killed_one(watched: WatchedRay) -> None:
    raylet = watched.raylet()
    with start_foreground_watchdog(watched) as unit:
        watched.process.kill()
        watched.process.wait(WAIT_S_MAX)
        os.kill(raylet, signal.SIGKILL)  # systemd or a reboot would kill the orphaned raylet
        wait_until(lambda: watched.files.read_status() == (unit.pid, True))
        unit.terminate()
        assert unit.wait(WAIT_S_MAX) == 0
    assert watched.starts.read_text().count("started") == 2


@pytest.mark.extended
def test_restart_reruns_command_under_new_watchdog(watched: WatchedRay) -> None:
    first = watched.raylet()
    restart, stop = (
        [sys.executable, "-m", "flashblocks.cli.main", "ray", verb, "--node-address", "10.0.0.11"]
        for verb in ("restart", "stop")
    )
    subprocess.run(restart, check=True)
    assert watched.process.wait(WAIT_S_MAX) == 0
    assert not Path(f"/proc/{first}").exists()
    assert watched.starts.read_text().count("started") == 2
    found = watched.files.read_status()
    assert found is not None
    assert found[1]
    subprocess.run(stop, check=True)
    assert "no Ray watchdog is running" in subprocess.run(restart, capture_output=True, text=True, check=False).stderr


def test_log_is_private_and_has_no_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    files = WatchdogFiles("10.0.0.11")
    files.root.mkdir(mode=0o755)  # the mode that python3 -m venv uses
    files.log.write_text("an older version's\n")
    files.log.chmod(0o644)
    config = WatchdogConfig(command=["/bin/false", "--redis-password=s3cret"], environment={}, again=False)
    assert launch(files, config).wait(WAIT_S_MAX) == 0
    log = files.log.read_text()
    assert "/bin/false '--redis-password=" in log
    assert "s3cret" not in log
    assert stat.S_IMODE(files.log.stat().st_mode) == 0o600
    assert stat.S_IMODE(files.root.stat().st_mode) == 0o700


def test_head_without_storage_is_not_restarted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    watched = WatchedRay(tmp_path, again=False)
    os.kill(watched.raylet(), signal.SIGKILL)
    assert watched.process.wait(WAIT_S_MAX) == 0
    assert watched.starts.read_text().count("started") == 1
    assert watched.files.log.read_text().count("Ray is starting") == 1
    assert "not restarting the Ray head" in watched.files.log.read_text()


def test_status_is_none_if_watchdog_exits_during_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ray_watchdog, "HOST_DIRECTORY", str(tmp_path))
    # The watchdog removes its lock right after this check.
    monkeypatch.setattr(ray_watchdog, "is_locked", lambda path: True)
    assert WatchdogFiles("127.0.0.9").read_status() is None


@pytest.mark.extended
@pytest.mark.parametrize("condition", CONDITIONS)
def test_restarts_ray_while_its_log_cannot_be_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, condition: str
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    with broken_stream(condition) as log:
        monkeypatch.setattr(WatchdogFiles, "open_log", lambda _: os.dup(log))
        ray = WatchedRay(tmp_path)
        try:
            os.kill(ray.raylet(), signal.SIGKILL)
            wait_until(lambda: ray.starts.read_text().count("started") == 2 and ray.is_running())
        finally:
            ray.process.terminate()
        assert ray.process.wait(WAIT_S_MAX) == 0


@pytest.fixture(autouse=True)
def restored_signal_handlers():
    """The watchdog resets them, and a later test's Ctrl-C would then end the process."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


def test_waits_for_space_to_store_its_options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(ray_watchdog, "main", lambda _: 0)
    monkeypatch.setattr(ray_watchdog, "write_file", lambda *_, **__: Path("/dev/full").write_bytes(b"x"))
    monkeypatch.setattr(ray_watchdog.time, "sleep", lambda _: setattr(ray_watchdog, "write_file", write_file))
    files = WatchdogFiles("10.0.0.11")
    assert ray_watchdog.run_in_foreground(files, config_for(tmp_path / "ray")) == 0
    assert files.read_config() == config_for(tmp_path / "ray")


@pytest.fixture
def head(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[WatchedRay]:
    """A Ray that has a GCS and a log monitor too. The parameter says whether the GCS has storage."""
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("log_monitor.py", "gcs_server"):
        shutil.copy("/bin/sleep", tmp_path / name)
    ray = WatchedRay(tmp_path, again=request.param)
    yield ray
    ray.process.terminate()
    ray.process.wait(WAIT_S_MAX)


@pytest.mark.extended
@pytest.mark.parametrize("head", [True], indirect=True)
def test_restarts_ray_after_a_graceful_exit_of_the_raylet_alone_but_not_after_ray_stop(head: WatchedRay) -> None:
    os.kill(head.raylet(), signal.SIGTERM)
    wait_until(lambda: head.starts.read_text().count("started") == 2 and head.is_running())
    for pid in [head.raylet(name) for name in ("raylet", "log_monitor.py")]:
        os.kill(pid, signal.SIGTERM)
    assert head.process.wait(WAIT_S_MAX) == 0
    assert head.starts.read_text().count("started") == 2


@pytest.mark.extended
@pytest.mark.parametrize("head", [False], indirect=True)
def test_gcs_without_storage_outlives_its_raylet(head: WatchedRay) -> None:
    gcs = head.raylet("gcs_server")
    os.kill(head.raylet(), signal.SIGKILL)
    wait_until(lambda: "leaving the GCS running" in head.files.log.read_text())
    os.kill(gcs, signal.SIGKILL)
    assert head.process.wait(WAIT_S_MAX) == 0


@pytest.mark.extended
@pytest.mark.parametrize("has_taken_over", [False, True])
def test_foreground_watchdog_outlives_a_restart(watched: WatchedRay, has_taken_over: bool) -> None:
    ray = [sys.executable, "-m", "flashblocks.cli.main", "ray"]
    raylet = watched.raylet()
    with start_foreground_watchdog(watched) as unit:
        if has_taken_over:
            watched.process.kill()
            os.kill(raylet, signal.SIGKILL)
            wait_until(lambda: watched.files.read_status() == (unit.pid, True))
        else:
            unit.send_signal(signal.SIGSTOP)  # as on a busy host, it misses the time without a watchdog
        subprocess.run([*ray, "restart", "--node-address", "10.0.0.11"], check=True)
        unit.send_signal(signal.SIGCONT)
        assert any(b"another watchdog" in line for line in unit.stdout)
        subprocess.run([*ray, "stop", "--node-address", "10.0.0.11"], check=True)
        assert unit.wait(WAIT_S_MAX) == 0


@pytest.mark.parametrize(
    ("role", "is_kept"),
    [("--head --port=6379", False), ("--head --port=7379", True), ("--address=10.0.0.1:6379", True)],
)
def test_only_a_head_removes_its_recorded_address(tmp_path: Path, role: str, is_kept: bool) -> None:
    (tmp_path / "ray_current_cluster").write_text("10.0.0.1:6379")
    command = ["ray", "start", *role.split(), f"--temp-dir={tmp_path}"]
    ray_watchdog._remove_head_address(ray_watchdog.WatchdogConfig(command=command, environment={}))
    assert (tmp_path / "ray_current_cluster").exists() == is_kept
