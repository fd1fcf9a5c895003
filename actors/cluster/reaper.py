"""The root process of a cluster: starts the supervisor and cleans up after it exits.

As a subreaper (PR_SET_CHILD_SUBREAPER), it adopts every orphaned process of the cluster. When the supervisor exits,
whether cleanly, by SIGKILL or out of memory, the reaper kills all remaining descendants and removes the cluster's
temporary files. It imports only the standard library and is started by file name without site-packages, so it uses
about 10 MB and cannot be broken by the code that it supervises.

For that reason, this module also has `signal_process`, through which the whole product sends its signals.

    python -I -S reaper.py --lock FD --alive FD --remove PATH … -- COMMAND …
"""

import argparse
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
SYS_PIDFD_SEND_SIGNAL = 424  # on every architecture; the Pythons of uv and conda-forge lack these two functions
SYS_PIDFD_OPEN = 434
START_TIME_FIELD = 19  # of `_read_stat`
KILL_ROUNDS_MAX = 100
KILL_PAUSE_S = 0.05
ROOT_RECORD = ".flashblocks-root"  # in a run root that did not exist before its first cluster
SUPERVISOR_MODULE = "flashblocks.actors.local.supervisor"

libc = ctypes.CDLL(None, use_errno=True)


def main(arguments: list[str]) -> int:
    """Run the supervisor's command, clean up after it, and return its exit status."""
    split = arguments.index("--")
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lock", type=int, required=True, help="file descriptor of the run directory's lock")
    parser.add_argument("--alive", type=int, required=True, help="file descriptor of the starter's liveness pipe")
    parser.add_argument(
        "--remove", action="append", default=[], help="file or directory to remove on exit (repeatable)"
    )
    options = parser.parse_args(arguments[:split])
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    libc.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    supervisor = subprocess.Popen(
        arguments[split + 1 :],
        pass_fds=(options.lock, options.alive),
        preexec_fn=_prepare_supervisor,  # noqa: PLW1509 – this process is single-threaded
    )
    os.close(options.alive)
    status = _wait_for(supervisor.pid)
    kill_descendants()
    for path in options.remove:
        remove_path(path)
    return status


def _prepare_supervisor() -> None:
    """Before the supervisor's exec, restore default signal handling and request SIGTERM if the reaper dies."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)
    libc.prctl(PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)


def _wait_for(pid: int) -> int:
    """Wait for *pid* while reaping adopted orphans. Return its exit status (128 + signal if killed)."""
    while True:
        ended, raw = os.waitpid(-1, 0)
        if ended == pid:
            status = os.waitstatus_to_exitcode(raw)
            return status if status >= 0 else 128 - status


def identify_process(pid: int) -> str:
    """Return "PID:START_TIME", which differs from that of a later process with the same pid, or "PID:" without one.

    The time is in ticks since the boot. psutil reports only a Unix time, which changes when the clock is set.
    """
    try:
        return f"{pid}:{_read_stat(pid)[START_TIME_FIELD].decode()}"
    except OSError:
        return f"{pid}:"


def pid_of(identity: str) -> int:
    """Return the pid in a result of `identify_process`."""
    return int(identity.partition(":")[0])


def is_running(identity: str) -> bool:
    """Return whether the process that `identify_process` described is still alive, and no zombie."""
    pid = pid_of(identity)
    try:
        return _read_stat(pid)[0] not in b"ZX" and identify_process(pid) == identity
    except OSError:
        return False


def signal_process(identity: str, number: int, *, with_group: bool = False) -> bool:
    """Signal the process that `identify_process` described, and never a later one with its pid. Return whether sent.

    The identity must date from a time when the pid was certain, as in a pid file or for a child that is not yet reaped.
    Only the methods of a child's `Popen` may bypass this function: they check that it is not yet reaped.

    Args:
        with_group: Whether to signal the process group that it leads.
    """
    if identity.endswith(":"):  # also for pid 0, which would mean the caller's process group
        return False
    pid = pid_of(identity)
    pidfd = libc.syscall(SYS_PIDFD_OPEN, pid, 0)  # before the check, so that it refers to the checked process
    try:
        if identify_process(pid) != identity:
            return False
        if pidfd >= 0 and not with_group:
            return not libc.syscall(SYS_PIDFD_SEND_SIGNAL, pidfd, number, None, 0)
        os.kill(-pid if with_group else pid, number)  # for a group, or before Linux 5.3
        return True
    except OSError:
        return False
    finally:
        if pidfd >= 0:
            os.close(pidfd)


def signal_found(find: Callable[[], Iterable[int]], number: int) -> list[int]:
    """Signal the processes that *find* returns both before and after they are identified, and return their pids."""
    identities = {pid: identify_process(pid) for pid in find()}
    return [pid for pid in find() if pid in identities and signal_process(identities[pid], number)]


def kill_descendants() -> None:
    """SIGKILL all descendants of this process, repeating until none is left.

    The children of a killed process are reparented to this subreaper, so the loop terminates. It is bounded anyway.
    """
    for _ in range(KILL_ROUNDS_MAX):
        signal_found(lambda: descendants(os.getpid()), signal.SIGKILL)
        if not _reap_children():
            return
        time.sleep(KILL_PAUSE_S)


def _reap_children() -> bool:
    """Reap exited children and return whether any child remains."""
    while True:
        try:
            pid, _ = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return False
        if pid == 0:
            return True


def descendants(root: int) -> list[int]:
    """Return the pids of all descendants of *root*, read from /proc."""
    children: dict[int, list[int]] = {}
    for pid in _all_pids():
        try:
            parent = int(_read_stat(pid)[1])
        except OSError:
            continue
        children.setdefault(parent, []).append(pid)
    found: list[int] = []
    waiting = [root]
    while waiting:
        direct = children.get(waiting.pop(), [])
        found.extend(direct)
        waiting.extend(direct)
    return found


def find_descendants_by_name(root: int, names: tuple[str, ...]) -> dict[int, str]:
    """Return the descendants of *root* whose program name is in *names*, as pid → name."""
    found = {}
    for pid in descendants(root):
        try:
            with open(f"/proc/{pid}/comm") as file:
                name = file.read().strip()
        except OSError:
            continue
        if name in names:
            found[pid] = name
    return found


def marked_processes(marker: str) -> list[int]:
    """Return this user's other processes that were started with *marker* (``NAME=value``) in their environment."""
    found = []
    for pid in set(_all_pids()) - {os.getpid()}:
        with suppress(OSError):
            if marker in _read_strings(f"/proc/{pid}/environ"):
                found.append(pid)
    return found


def raylet_gcs_addresses(without_variable: str) -> list[str]:
    """Return the Ray head's address for each raylet on this machine whose environment lacks that variable."""
    found = []
    for pid in _all_pids():
        try:
            program, *arguments = _read_strings(f"/proc/{pid}/cmdline")
            if os.path.basename(program) != "raylet":
                continue
            variables = {each.partition("=")[0] for each in _read_strings(f"/proc/{pid}/environ")}
        except OSError:
            continue
        if without_variable not in variables:
            found += [each.partition("=")[2] for each in arguments if each.startswith("--gcs-address=")]
    return found


def reapers_and_supervisors() -> dict[int, tuple[list[str], list[str]]]:
    """Return the arguments and the environment of the other processes that have the supervisor's command, by pid.

    Those of other users, and those that see other file systems, as in a container, are left out.
    """
    found = {}
    for pid in set(_all_pids()) - {os.getpid()}:
        try:
            arguments = _read_strings(f"/proc/{pid}/cmdline")
            if (
                SUPERVISOR_MODULE in arguments
                and os.stat(f"/proc/{pid}").st_uid == os.geteuid()
                and os.path.samefile(f"/proc/{pid}/ns/mnt", "/proc/self/ns/mnt")
            ):
                found[pid] = arguments, _read_strings(f"/proc/{pid}/environ")
        except OSError:
            continue
    return found


def _read_stat(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat that follow the program's name: the state, the parent's pid, and so on."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        return file.read().rpartition(b")")[2].split()


def _read_strings(path: str) -> list[str]:
    with open(path, "rb") as file:
        return os.fsdecode(file.read()).split("\0")


def kill_marked_processes(marker: str) -> int:
    """SIGKILL all processes with *marker* and return their number. Used when a cluster's reaper has died."""
    ended: set[int] = set()
    for _ in range(KILL_ROUNDS_MAX):
        if not marked_processes(marker):
            break
        ended.update(signal_found(lambda: marked_processes(marker), signal.SIGKILL))
        time.sleep(KILL_PAUSE_S)
    return len(ended)


def remove_path(path: str) -> None:
    """Remove a file, or a directory tree and then its parent, if that is an empty run root with `ROOT_RECORD`.

    A directory is renamed first, so that a process recreating it concurrently does not lose its new files.
    """
    if not os.path.isdir(path) or os.path.islink(path):
        try:
            os.unlink(path)
        except OSError:
            pass
        return
    root, name = os.path.split(path)
    renamed = os.path.join(root, f".{name}.{os.getpid()}")
    try:
        os.rename(path, renamed)
        shutil.rmtree(renamed, ignore_errors=True)
        if os.listdir(root) == [ROOT_RECORD]:
            os.unlink(os.path.join(root, ROOT_RECORD))
            os.rmdir(root)
    except OSError:
        pass


def _all_pids() -> list[int]:
    names = os.listdir("/proc") if os.path.isdir("/proc") else []  # commands on macOS look for clusters too
    return [int(name) for name in names if name.isdigit()]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
