"""A watchdog that starts Ray on one host and restarts it after an unexpected exit.

    python -P -m flashblocks.actors.hosts.ray_watchdog CONFIG_FILE

A raylet that is partitioned from the head for too long exits, along with everything it runs, and nothing starts Ray on
a host that comes back. The watchdog adopts Ray's processes (PR_SET_CHILD_SUBREAPER) to see their exit status. It exits
when it is asked to, or after ``ray stop``. After any other exit, it kills the remaining processes to free their ports
and restarts Ray. The exception is a head without GCS storage, which would not recognize its hosts and would make them
stop all actors. Its GCS is left running for as long as it lives.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec
import psutil

from flashblocks.actors.cluster.ray_environment import GCS, HOST_DIRECTORY, RAY_PROCESSES
from flashblocks.actors.cluster.ray_logs import TRIM_INTERVAL_S, record_session, session_of, trim_ray_logs
from flashblocks.actors.cluster.reaper import (
    PR_SET_CHILD_SUBREAPER,
    descendants,
    find_descendants_by_name,
    kill_descendants,
    signal_found,
)
from flashblocks.actors.cluster.run_directory import is_locked
from flashblocks.actors.cluster.storage.data_directory import PRIVATE_DIRECTORY_MODE
from flashblocks.actors.component.open_files import raise_open_files_limit
from flashblocks.actors.component.start_directory import ROOT, detached_environment, own_python
from flashblocks.actors.hosts.ray_options import redact_command
from flashblocks.actors.hosts.ray_tls import NodeTls
from flashblocks.tracing.log_sinks import flush_logs, stream_queue
from flashblocks.tracing.sink_queue import Sink
from flashblocks.wire.durable import PRIVATE_MODE, make_directory, write_file

GRACEFUL_EXIT_STATUSES = (0, -signal.SIGTERM)
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
HEAD_ADDRESS_FILE = "ray_current_cluster"
LOG_MONITOR_PROGRAM = "log_monitor.py"
AUTOSCALER_PROGRAM = "autoscaler/_private/monitor.py"
RAY_STOP_S_MAX = 10.0  # from the raylet's exit until ``ray stop`` has ended the log monitor
RESTART_PAUSE_S = 2.0
START_S_MAX = 120.0
STOP_S_MAX = 15.0
LOCK_TRIES_MAX = 50
POLL_S = 0.2
OUTPUT_BYTES_MAX = 256 * 1024  # of Ray's output, for each poll
STARTING = "starting"
RUNNING = "running"


class WatchdogConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The Ray command that a watchdog runs, stored as JSON next to its lock file."""

    command: list[str]
    environment: dict[str, str]
    again: bool = True  # whether to restart Ray after an unexpected exit

    def option(self, name: str) -> str:
        """Return the value of the command's option *name*, or "" if it has none."""
        return next((word.partition("=")[2] for word in self.command if word.startswith(f"{name}=")), "")

    def prepare_start(self) -> tuple[list[str], dict[str, str]]:
        """Return the command and the environment that start Ray in the cluster's TLS mode. Raise `OSError`."""
        tls = NodeTls(self.option("--node-ip-address"))
        head = self.option("--address")
        environment = tls.prepare_start({**os.environ, **self.environment}, head)
        command = [
            f"--address={tls.verify_head(head)}" if word == f"--address={head}" else word for word in self.command
        ]
        return command, environment


class WatchdogFiles:
    """The lock, config and log files of one host address's watchdog, in the home directory like Ray's token."""

    def __init__(self, address: str) -> None:
        root = Path(HOST_DIRECTORY).expanduser()
        self.root = root
        self.lock = root / f"ray-{address}.lock"
        self.config = root / f"ray-{address}.json"
        self.log = root / f"ray-{address}.log"
        self.restart_lock = root / f"ray-{address}.restart"
        self.token = root / "auth_token"  # the head's copy; cluster.yaml names it too

    @contextlib.contextmanager
    def restarting(self) -> Iterator[None]:
        """Tell a foreground watchdog that Ray is not stopped for good, for as long as the context lasts."""
        self.create_root()
        with self.restart_lock.open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def create_root(self) -> None:
        """Create the root directory and make it private, even if a virtual environment created it first."""
        make_directory(self.root)
        self.root.chmod(PRIVATE_DIRECTORY_MODE)

    def open_log(self) -> int:
        """Open the log for appending, with owner-only permissions, and return the descriptor."""
        descriptor = os.open(self.log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, PRIVATE_MODE)
        os.fchmod(descriptor, PRIVATE_MODE)  # an older version may have created the file with wider permissions
        return descriptor

    def read_config(self) -> WatchdogConfig | None:
        """Return the watchdog's config, or None if there is none."""
        try:
            return msgspec.json.decode(self.config.read_bytes(), type=WatchdogConfig)
        except OSError:
            return None

    def read_status(self) -> tuple[int, bool] | None:
        """Return the watchdog's pid and whether Ray is running, or None if no watchdog holds the lock."""
        try:
            if not is_locked(self.lock):
                return None
            pid, state = (self.lock.read_text() or f"0 {STARTING}").split()
        except FileNotFoundError:  # the watchdog exited meanwhile
            return None
        return int(pid), state == RUNNING

    def find_watchdog(self) -> list[int]:
        """Return the pid of the watchdog that holds the lock, if there is one and it has written its pid."""
        status = self.read_status()
        return [status[0]] if status is not None and status[0] else []

    def try_lock(self) -> int | None:
        """Acquire the lock and return its descriptor, or None if another watchdog holds it."""
        descriptor = os.open(self.lock, os.O_RDWR | os.O_CREAT, PRIVATE_MODE)
        for _ in range(LOCK_TRIES_MAX):
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                if is_locked(self.lock):
                    break
                time.sleep(POLL_S)  # the holder is only probing the lock
            else:
                os.ftruncate(descriptor, 0)
                _write_when_space(lambda: os.pwrite(descriptor, state_text(STARTING), 0))
                return descriptor
        os.close(descriptor)
        return None


def stopped_addresses() -> list[str]:
    """Return the addresses on this host at which Ray has run and does not run now, unless it runs at another."""
    found = [log.stem.removeprefix("ray-") for log in sorted(Path(HOST_DIRECTORY).expanduser().glob("ray-*.log"))]
    return [] if any(map(is_ray_running, found)) else found


def is_ray_running(address: str) -> bool:
    """Return whether this user's watchdog has started Ray at *address*, and Ray is running."""
    status = WatchdogFiles(address).read_status()
    return status is not None and status[1]


class Watchdog:
    """Keeps Ray running on one host until it is stopped deliberately."""

    def __init__(self, config: WatchdogConfig, lock: int, log: Path) -> None:
        self._config = config
        self._log_path = log
        self._sessions: list[Path] = []
        self._trim_at = 0.0
        # Unlike a pipe or the watchdog's own stdout, a file in memory neither blocks Ray nor breaks.
        # `os.memfd_create` is missing from Pythons that are built for an old glibc, such as conda-forge's.
        self._output: int = ctypes.CDLL(None).memfd_create(b"ray-output", 0)
        fcntl.fcntl(self._output, fcntl.F_SETFL, os.O_APPEND)
        self._lock = lock
        self._stopping = False

    def run(self) -> None:
        """Start Ray and restart it as needed. Return after a graceful stop, or if restarts are disabled."""
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        raise_open_files_limit()
        for number in STOP_SIGNALS:
            signal.signal(number, self._on_stop_signal)
        while not self._stopping:
            kill_descendants()
            self._trim_logs()
            if self._start_ray():
                is_deliberate = self._wait_for_exit()
                _remove_head_address(self._config)
                if is_deliberate:
                    break
            if not self._config.again:
                _log(
                    "not restarting the Ray head: without --gcs-storage, a new head would kill the actors on every host"
                )
                break
            _log("Ray is not running; restarting it")
            time.sleep(RESTART_PAUSE_S)
        self._stop_ray()
        self._copy_output()
        os.close(self._output)
        flush_logs()

    def _on_stop_signal(self, *_: Any) -> None:
        self._stopping = True

    def _start_ray(self) -> bool:
        """Run the start command and return whether Ray is running."""
        _log(redact_command(self._config.command))
        try:
            command, environment = self._config.prepare_start()
            starting = subprocess.Popen(
                command,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=self._output,
                stderr=self._output,
            )
        except OSError as error:
            _log(f"cannot start Ray: {error}")
            return False
        deadline = time.monotonic() + START_S_MAX
        while starting.poll() is None and not self._stopping:
            if time.monotonic() > deadline:
                _log(f"Ray did not start within {START_S_MAX:.0f} s")
                break
            self._copy_output()
            time.sleep(POLL_S)
        self._copy_output()
        is_running = starting.returncode == 0 and bool(essential_children())
        self._write_state(RUNNING if is_running else STARTING)
        if is_running and (session := session_of(essential_children())):
            self._sessions = record_session(self._log_path.with_suffix(".sessions"), session)
        return is_running

    def _copy_output(self) -> None:
        if output := os.pread(self._output, OUTPUT_BYTES_MAX, 0):
            os.ftruncate(self._output, 0)
            stream_queue(Sink.STDOUT).put(output)

    def _trim_logs(self) -> None:
        if time.monotonic() >= self._trim_at:
            self._trim_at = time.monotonic() + TRIM_INTERVAL_S
            trim_ray_logs(self._sessions, self._log_path)

    def _write_state(self, state: str) -> None:
        with contextlib.suppress(OSError):  # a full disk must not keep Ray from being restarted
            os.pwrite(self._lock, state_text(state), 0)

    def _wait_for_exit(self) -> bool:
        """Wait until an essential Ray process exits or a stop is requested. Return whether that was deliberate."""
        watched = essential_children()
        while not self._stopping:
            for pid, status in _reap_children():
                if pid in watched:
                    code = os.waitstatus_to_exitcode(status)
                    _log(f"{watched[pid]} (pid {pid}) exited with status {code}")
                    self._write_state(STARTING)
                    if code in GRACEFUL_EXIT_STATUSES and self._is_all_of_ray_stopping():
                        return True
                    if self._config.again or GCS not in essential_children().values():
                        return False
                    _log("leaving the GCS running, so that it goes on restarting the actors on other hosts")
            self._copy_output()
            self._trim_logs()
            time.sleep(POLL_S)
        return True

    def _is_all_of_ray_stopping(self) -> bool:
        """Return whether ``ray stop`` is at work. A raylet exits with status 0 also when one of its agents dies."""
        deadline = time.monotonic() + RAY_STOP_S_MAX
        while _has_log_monitor() and not self._stopping:
            if time.monotonic() > deadline:
                return False
            time.sleep(POLL_S)
        return True

    def _stop_ray(self) -> None:
        """Stop Ray's remaining processes with SIGTERM, then SIGKILL."""
        signal_found(essential_children, signal.SIGTERM)
        deadline = time.monotonic() + STOP_S_MAX
        while essential_children() and time.monotonic() < deadline:
            for _ in _reap_children():
                pass
            time.sleep(POLL_S)
        kill_descendants()
        _log("Ray stopped")


def essential_children() -> dict[int, str]:
    """Return the descendants without which Ray does not work, as pid → program name."""
    return find_descendants_by_name(os.getpid(), RAY_PROCESSES)


def _remove_head_address(config: WatchdogConfig) -> None:
    """Remove the address that a head has recorded, as ``ray stop`` does, unless another head has replaced it.

    With that file, ``ray start --head`` takes any process that still names the address for a running head.
    """
    if "--head" in config.command:
        default = Path(os.environ.get("RAY_TMPDIR") or os.environ.get("TMPDIR") or "/tmp", "ray")
        path = Path(config.option("--temp-dir") or default, HEAD_ADDRESS_FILE)
        with contextlib.suppress(OSError):
            if path.read_text().endswith(f":{config.option('--port')}"):
                path.unlink()


def _has_log_monitor() -> bool:
    """Return whether Ray's log monitor is running. It outlives the raylet, unless all of Ray is stopped."""
    return bool(_find_program(os.getpid(), LOG_MONITOR_PROGRAM))


def kill_autoscaler(files: WatchdogFiles) -> None:
    """Kill the autoscaler of a head's watchdog, and its SSH commands. It returns only when Ray restarts."""

    def find() -> Iterator[int]:
        for watchdog in files.find_watchdog():
            for autoscaler in _find_program(watchdog, AUTOSCALER_PROGRAM):
                yield from (autoscaler, *descendants(autoscaler))

    signal_found(find, signal.SIGKILL)


def _find_program(watchdog: int, program: str) -> list[int]:
    """Return the descendants of *watchdog* whose command line contains *program*."""
    found = []
    for pid in descendants(watchdog):
        with contextlib.suppress(psutil.Error):
            if any(program in word for word in psutil.Process(pid).cmdline()):
                found.append(pid)
    return found


def _reap_children() -> list[tuple[int, int]]:
    """Reap all exited children and return their (pid, wait status)."""
    found: list[tuple[int, int]] = []
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return found
        if pid == 0:
            return found
        found.append((pid, status))


def state_text(state: str) -> bytes:
    """Return the content of the lock file, padded to a fixed length so that one write replaces it."""
    return f"{os.getpid()} {state:<{len(STARTING)}}".encode()


def _log(text: str) -> None:
    stream_queue(Sink.STDOUT).put(f"{time.strftime('%Y-%m-%dT%H:%M:%S')} {text}\n".encode())


def _write_when_space(write: Callable[[], object]) -> None:
    """Call *write*, and repeat it for as long as the disk is full."""
    while True:
        try:
            write()
            return
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
        _log(f"the disk of {HOST_DIRECTORY} is full; waiting for space")
        time.sleep(RESTART_PAUSE_S)


def launch(files: WatchdogFiles, config: WatchdogConfig) -> subprocess.Popen[bytes]:
    """Start a watchdog in the background."""
    _write_config(files, config)
    log = files.open_log()
    try:
        return subprocess.Popen(
            [own_python(), "-P", "-m", "flashblocks.actors.hosts.ray_watchdog", str(files.config)],
            cwd=ROOT,
            env=detached_environment(os.environ),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    finally:
        os.close(log)


def run_in_foreground(files: WatchdogFiles, config: WatchdogConfig) -> int:
    """Run the watchdog in this process, first waiting for any existing watchdog to exit.

    A watchdog that exits cleanly removes its config. If the config remains, that watchdog was killed and this one takes
    over. It also stays during a restart, and then waits for the restarted watchdog.

    Returns:
        0, once Ray has been stopped deliberately under either watchdog.
    """
    while True:
        if (other := files.read_status()) is not None:
            _log("another watchdog is running on this host; waiting for it to exit")
            while (status := files.read_status()) is not None and status[0] == other[0]:
                time.sleep(POLL_S)
            is_stopped = not files.config.exists()
        else:
            _write_config(files, config)
            is_stopped = main([str(files.config)]) == 0
            for number in STOP_SIGNALS:
                signal.signal(number, signal.SIG_DFL)
        if is_stopped and not is_locked(files.restart_lock):
            return 0
        while is_locked(files.restart_lock):
            time.sleep(POLL_S)


def _write_config(files: WatchdogFiles, config: WatchdogConfig) -> None:
    files.create_root()
    content = msgspec.json.encode(config)  # may contain a Redis password
    _write_when_space(lambda: write_file(files.config, content, private=True))


def main(arguments: Sequence[str]) -> int:
    """Run a watchdog for the config file in *arguments*. Return 1 if another watchdog holds the lock."""
    path = Path(arguments[0])
    files = WatchdogFiles(path.stem.removeprefix("ray-"))
    descriptor = files.try_lock()
    if descriptor is None:
        return 1
    config = msgspec.json.decode(path.read_bytes(), type=WatchdogConfig)
    try:
        Watchdog(config, descriptor, files.log).run()
    finally:
        for file in (files.config, files.lock):
            file.unlink(missing_ok=True)
        os.close(descriptor)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
