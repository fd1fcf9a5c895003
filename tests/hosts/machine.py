"""A simulated host: network, pid, mount, UTS and IPC namespaces, an sshd, and private HOME, /tmp, /run, /dev/shm.

The rest of the file system is read-only, so hosts cannot share a file by accident. Killing a host's init process
simulates a power loss. A host also dies when the test process does.
"""

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import IO, NamedTuple

from tests.hosts.network import REPOSITORY, Network

HOME = "/root"  # of every user; sshd reads it from /etc/passwd
VENV = f"{HOME}/.flashblocks/venv"  # where cluster.yaml installs
PRIVATE_DIRECTORIES = (HOME, "/tmp", "/run", "/var/tmp")  # each host has its own copy
CLEARED_ON_BOOT = ("/tmp", "/run", "/var/tmp")
SHARED_READ_ONLY = (
    Path(sys.prefix),
    Path(sys.base_prefix),
    REPOSITORY,
)  # visible even if they are under a private directory
OWN_ETC_FILES = ("hosts", "resolv.conf", "passwd", "group")
SHARED_MEMORY = "512m"
SSH_PORT = 22
BOOT_S_MAX = 30.0
COMMAND_S_MAX = 240.0
POLL_S = 0.02
# The first directory has `python3.14`, and the same interpreter as `python3`, which the cluster.yaml of 0.7.0 names.
SEARCH_PATH = f"{sys.prefix}/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
STUBS_DIRECTORY = REPOSITORY / "tests" / "hosts" / "stand_ins"

SSHD_CONFIG = """
Port {port}
ListenAddress {address}
HostKey /run/sshd_host_key
PidFile none
PermitRootLogin prohibit-password
PasswordAuthentication no
UsePAM no
StrictModes no
AuthorizedKeysFile {home}/.ssh/authorized_keys
AcceptEnv LANG LC_*
SetEnv PATH={path}
Subsystem sftp internal-sftp
MaxStartups 100
MaxSessions 100
"""

# A host is killed when the thread that started it exits, so all are started by one that lives as long as the tests.
_BOOT_THREAD = ThreadPoolExecutor(max_workers=1)


class User(NamedTuple):
    """The account that SSH logs in to, and that runs a host's commands. Its group has the same name and id."""

    name: str
    id: int


ROOT_USER = User("root", 0)
ORDINARY_USER = User("deploy", 4711)


class MachineError(RuntimeError):
    """A host failed to boot, or a command on it failed. The message includes the output."""


class Machine:
    """A simulated host `name` at `address` (10.77.x.y), whose files are stored under `private`."""

    def __init__(self, name: str, address: str, device: str, private: Path, network: Network, user: User) -> None:
        self.name = name
        self.address = address
        self.private = private
        self.user = user
        self._device = device
        self._network = network
        self._unshare_process: subprocess.Popen[str] | None = None
        self._init_pid = 0

    @property
    def is_up(self) -> bool:
        """Whether the host's init process is running."""
        return self._unshare_process is not None and self._unshare_process.poll() is None

    def prepare(self, key: Path, names: dict[str, str]) -> None:
        """Create the host's files: the authorized public *key*, an SSH host key, and /etc/hosts from *names*."""
        for directory in PRIVATE_DIRECTORIES:
            self._private_path(directory).mkdir(parents=True, exist_ok=True)
        for directory in ("/tmp", "/var/tmp"):
            self._private_path(directory).chmod(0o1777)
        ssh = self._private_path(HOME) / ".ssh"
        ssh.mkdir(mode=0o700)
        shutil.copy(key.with_suffix(".pub"), ssh / "authorized_keys")
        for file in (".profile", ".bashrc"):
            (self._private_path(HOME) / file).write_text(f"export PATH={SEARCH_PATH}{_stub_search_path()}\n")
        generate_key(self.private / "sshd_host_key")
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in names.items())]
        (self.private / "hosts").write_text("\n".join(lines) + "\n")
        (self.private / "resolv.conf").write_text("")  # no name servers, so lookups fail immediately
        name, number = ORDINARY_USER
        entries = {"passwd": f"{name}:*:{number}:{number}::{HOME}:/bin/bash", "group": f"{name}:*:{number}:"}
        for file, entry in entries.items():
            (self.private / file).write_text(f"{entry}\n{Path('/etc', file).read_text()}")
        self.chown_home()

    def chown_home(self) -> None:
        """Make the host's user the owner of the files that this process has written to HOME."""
        if self.user != ROOT_USER:
            subprocess.run(["chown", "-R", f"{self.user.id}:{self.user.id}", self._private_path(HOME)], check=True)

    def boot(self) -> None:
        """Boot the host, keeping its HOME, and wait until sshd responds. Raise MachineError on failure."""
        for directory in CLEARED_ON_BOOT:
            _clear_directory(self._private_path(directory))
        self._write_boot_files()
        with (self.private / "console.log").open("a") as console:
            self._unshare_process = _BOOT_THREAD.submit(
                subprocess.Popen,
                [
                    *("setpriv", "--pdeathsig", "KILL"),
                    *("unshare", "--net", "--pid", "--mount", "--uts", "--ipc", "--fork", "--kill-child=SIGKILL"),
                    *("sh", str(self.private / "boot.sh")),
                ],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=console,
                text=True,
                env={"PATH": SEARCH_PATH},
                start_new_session=True,
            ).result()
        assert self._unshare_process.stdin is not None and self._unshare_process.stdout is not None
        pid_line = self._unshare_process.stdout.readline()
        if not pid_line:
            raise MachineError(f"{self.name} did not start: {self.console()}")
        self._init_pid = int(pid_line)
        self._network.plug(self.name, self._device, self._init_pid, f"{self.address}/24")
        self._unshare_process.stdin.write("go\n")
        self._unshare_process.stdin.flush()
        self._await_sshd()

    def kill(self) -> None:
        """Power the host off. On return, its processes, network and mounts are gone."""
        if self._unshare_process is None:
            return
        if self._unshare_process.poll() is None:
            os.kill(self._init_pid or self._unshare_process.pid, signal.SIGKILL)
            try:
                self._unshare_process.wait(BOOT_S_MAX)
            except subprocess.TimeoutExpired:
                self._unshare_process.kill()
        for pipe in (self._unshare_process.stdin, self._unshare_process.stdout):
            if pipe is not None:
                _close(pipe)
        self._unshare_process.wait()
        self._unshare_process = None
        self._init_pid = 0
        self._network.unplug(self.name)

    def run(
        self,
        *words: str,
        check: bool = True,
        timeout_s: float = COMMAND_S_MAX,
        as_root: bool = False,
        **environment: str,
    ) -> subprocess.CompletedProcess[str]:
        """Run a command on the host as its user in HOME, bypassing the network.

        With `check`, raise MachineError on failure.
        """
        command = self.wrap_command(*words, as_root=as_root, **environment)
        done = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, check=False)
        if check and done.returncode:
            raise MachineError(f"{self.name}: {' '.join(words)}: {done.returncode}\n{done.stdout}{done.stderr}")
        return done

    def run_in_shell(self, *words: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command with the variables of the host's shells, which Ray's own commands and drivers need."""
        return self.run("bash", "-c", '. ~/.bashrc; exec "$@"', "bash", *words, check=check, RAY_AUTH_MODE="token")

    def wrap_command(self, *words: str, as_root: bool = False, **environment: str) -> list[str]:
        """Return a command line for `subprocess` that runs *words* on the host."""
        if not self.is_up:
            raise MachineError(f"{self.name} is down")
        user = ROOT_USER if as_root else self.user
        variables = {
            "PATH": f"{VENV}/bin:{SEARCH_PATH}{_stub_search_path()}",
            "HOME": HOME,
            "USER": user.name,
            "SHELL": "/bin/bash",
            "LANG": "C.UTF-8",
            "TERM": "dumb",
            **environment,
        }
        return [
            *("nsenter", "--target", str(self._init_pid), "--net", "--pid", "--mount", "--uts", "--ipc"),
            *(f"--setuid={user.id}", f"--setgid={user.id}"),
            *("env", "--ignore-environment", f"--chdir={HOME}"),
            *(f"{name}={text}" for name, text in variables.items()),
            *words,
        ]

    @property
    def network_namespace(self) -> Path:
        """The file with which a thread can enter the host's network."""
        return Path(f"/proc/{self._init_pid}/ns/net")

    def file(self, path: str) -> Path:
        """Translate a path under the host's HOME, /tmp, /run or /var/tmp to a local path, which need not exist."""
        for directory in PRIVATE_DIRECTORIES:
            if path == directory or path.startswith(f"{directory}/"):
                return self._private_path(directory) / path[len(directory) + 1 :]
        raise MachineError(f"{path} is not in a private directory of {self.name}")

    def console(self) -> str:
        """Return the output of the host's init process."""
        try:
            return (self.private / "console.log").read_text()
        except OSError:
            return ""

    def _private_path(self, directory: str) -> Path:
        return self.private / "disk" / directory.strip("/").replace("/", "-")

    def _write_boot_files(self) -> None:
        run = self._private_path("/run")
        (run / "sshd").mkdir(mode=0o755)
        shutil.copy(self.private / "sshd_host_key", run / "sshd_host_key")
        (run / "sshd_config").write_text(
            SSHD_CONFIG.format(port=SSH_PORT, address=self.address, home=HOME, path=SEARCH_PATH + _stub_search_path())
        )
        (self.private / "boot.sh").write_text(self._boot_script())

    def _boot_script(self) -> str:
        """Return the shell script that the init process runs before it execs sshd."""
        lines = [
            "set -e",
            "mount --make-rprivate /",
            # /proc is still the outer one, so this is the pid outside the namespace
            "read -r pid rest < /proc/self/stat",
            "echo $pid",
            "read -r go",  # wait until the network device is attached
            f"hostname {self.name}",
            "ip link set lo up",
            "mount -t tmpfs -o size=" + SHARED_MEMORY + " tmpfs /dev/shm",
            "mount -t devpts -o newinstance,ptmxmode=0666,mode=0620 devpts /dev/pts",
        ]
        lines += [f"mount --bind {self.private / name} /etc/{name}" for name in OWN_ETC_FILES]
        for path in SHARED_READ_ONLY:
            for directory in PRIVATE_DIRECTORIES:
                if str(path).startswith(f"{directory}/"):
                    place = self._private_path(directory) / path.relative_to(directory)
                    place.mkdir(parents=True, exist_ok=True)
                    lines += [f"mount --bind {path} {place}", f"mount -o remount,bind,ro {place}"]
        order = sorted(PRIVATE_DIRECTORIES, key=lambda directory: str(self.private).startswith(f"{directory}/"))
        lines += [
            f"mount --rbind {self._private_path(directory)} {directory}" for directory in order
        ]  # mount the parent of `private` last
        lines += ["mount -t proc proc /proc", "mount -o remount,bind,ro /"]  # the mounts above stay writable
        lines += ["exec /usr/sbin/sshd -D -e -f /run/sshd_config < /dev/null"]
        return "\n".join(lines) + "\n"

    def _await_sshd(self) -> None:
        deadline = time.monotonic() + BOOT_S_MAX
        while True:
            try:
                with socket.create_connection((self.address, SSH_PORT), timeout=1.0) as connection:
                    if connection.recv(4) == b"SSH-":
                        return
            except OSError:
                pass
            if not self.is_up or time.monotonic() > deadline:
                raise MachineError(f"{self.name}'s sshd did not respond: {self.console()}")
            time.sleep(POLL_S)


def generate_key(path: Path) -> None:
    """Generate an SSH key pair without a passphrase, as `path` and `path`.pub."""
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "flashblocks-test", "-f", path], check=True)


def _stub_search_path() -> str:
    """Return a PATH suffix with a stub for rsync, which `ray up` needs, or "" if rsync is installed."""
    return "" if shutil.which("rsync") else f":{STUBS_DIRECTORY}"


def _clear_directory(directory: Path) -> None:
    for path in directory.iterdir():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()


def _close(pipe: IO[str]) -> None:
    try:
        pipe.close()
    except BrokenPipeError:
        pass
