"""Builds the Dockerfile with buildah, and runs its image in namespaces, as a container engine would.

No image is pulled. The base is a stand-in for `python:3.14-slim`: the same Debian release, with a copy of this Python,
which must be self-contained. `FLASHBLOCKS_IMAGES_KEEP=DIRECTORY` keeps the base and the layers for later runs.
"""

import json
import os
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from flashblocks.actors.cluster.reaper import descendants
from tests.support.waiting import wait_until
from tests.system.namespaces import Namespace

ROOT = Path(__file__).parents[2]
IMAGE = "flashblocks"
BASE = "python:3.14-slim"
DEBIAN_RELEASE = "trixie"
WAIT_S_MAX = 180.0
START = """
root=$({buildah} mount "$({buildah} from --pull-never {image})")
cd "$root"
hostname {hostname}
printf %s {hosts} >etc/hosts
: >etc/resolv.conf
mount -t proc proc proc
mount --rbind /sys sys
mount --rbind /dev dev
mount -t tmpfs -o size=64m shm dev/shm  # Docker's default size
{mounts}
pivot_root . mnt
hash -r
umount --lazy /mnt
exec "$@"
"""


def run(*words: str | Path, **variables: str) -> str:
    done = subprocess.run(words, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{words}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout


class Image:
    """The Dockerfile's image in a store of its own. `config` is what the image tells a container engine."""

    def __init__(self, store: Path) -> None:
        if os.geteuid() != 0 or not all(map(shutil.which, ("buildah", "debootstrap"))):
            pytest.skip("needs root, buildah and debootstrap")
        if sys.base_prefix in ("/usr", "/usr/local"):
            pytest.skip("needs a self-contained Python, as .ci/run does")
        self._buildah = ["buildah", "--storage-driver=overlay", f"--root={store}/root", f"--runroot={store}/run"]
        if BASE.partition(":")[0] not in self._run_buildah("images"):
            self._create_base(store)
        self._run_buildah("rm", "--all")  # the containers of an earlier run
        # Only Docker's format has a health check.
        self._run_buildah("build", "--format=docker", "--layers", "--pull-never", "--tag", IMAGE, ROOT)
        self.config = json.loads(self._run_buildah("inspect", "--type=image", IMAGE))["Docker"]["config"]

    def _run_buildah(self, *words: str | Path) -> str:
        return run("unshare", "--mount", *self._buildah, *words, BUILDAH_ISOLATION="chroot")

    def _create_base(self, store: Path) -> None:
        with tempfile.TemporaryDirectory(dir=store) as directory:
            base = Path(directory)
            base.chmod(0o755)
            (base / "etc/dpkg/dpkg.cfg.d").mkdir(parents=True)
            (base / "etc/dpkg/dpkg.cfg.d/tests").write_text("force-unsafe-io\n")
            debootstrap = ("debootstrap", "--variant=minbase", "--include=ca-certificates", DEBIAN_RELEASE, base)
            run("unshare", "--mount", *debootstrap)
            shutil.copytree(sys.base_prefix, base / "opt/python", symlinks=True)
            run("chroot", base, "/opt/python/bin/python3", "-m", "venv", "/usr/local")
            shutil.rmtree(base / "var/cache/apt/archives")
            # pip reaches the package index in the same way as on this machine.
            shutil.copy(ssl.get_default_verify_paths().cafile, base / "etc/outer.crt")
            index = os.environ.get("PIP_INDEX_URL")
            options = f"index-url = {index}\n" if index else ""
            (base / "etc/pip.conf").write_text(f"[global]\ncert = /etc/outer.crt\ntimeout = 180\n{options}")
            container = self._run_buildah("from", "scratch").strip()
            self._run_buildah("add", container, base, "/")
        self._run_buildah("config", "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin", container)
        self._run_buildah("commit", "--rm", container, f"docker.io/library/{BASE}")

    @contextmanager
    def start(
        self,
        network: Namespace,
        command: Sequence[str],
        *,
        hostname: str = "container",
        hosts: Mapping[str, str] = {},
        variables: Mapping[str, str] = {},
        volumes: Mapping[str, Path] = {},
        user: str = "",
    ) -> Iterator[Container]:
        """Run `command` as PID 1 of a new container. `hosts` has addresses by name, and `volumes` sources by target."""
        user = user or self.config["User"]
        as_user = [
            *("setpriv", "--reuid", user, "--regid", user, "--clear-groups", "--no-new-privs"),
            *("env", "-i", "-C", self.config["WorkingDir"], f"HOME={self.config['WorkingDir']}", *self.config["Env"]),
            *map("=".join, variables.items()),
        ]
        script = START.format(
            buildah=shlex.join(self._buildah),
            image=IMAGE,
            hostname=hostname,
            hosts=shlex.quote("".join(f"{at} {name}\n" for name, at in {"localhost": "127.0.0.1", **hosts}.items())),
            mounts="\n".join(f"mkdir -p .{to}; mount --bind {source} .{to}" for to, source in volumes.items()),
        )
        unshare = ("unshare", "--pid", "--mount", "--ipc", "--uts", "--mount-proc", "--kill-child")
        words = network.command(*unshare, "bash", "-ec", script, "bash", *as_user, *command)
        with (
            tempfile.NamedTemporaryFile() as log,
            subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as engine,
        ):
            container = Container(engine, Path(log.name), as_user)
            try:
                yield container
            finally:
                if engine.poll() is None:
                    container.stop(signal.SIGKILL)


class Container(NamedTuple):
    engine: subprocess.Popen[bytes]
    log: Path
    as_user: list[str]

    def output(self) -> str:
        return self.log.read_text()

    def wait_for_output(self, text: str) -> None:
        wait_until(lambda: text in self.output() or self.engine.poll() is not None, text, wait_s_max=WAIT_S_MAX)
        assert text in self.output(), self.output()

    def execute(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command as `docker exec` or `kubectl exec` does."""
        assert self.engine.poll() is None, self.output()
        enter = ("nsenter", "--target", str(descendants(self.engine.pid)[0]), "--mount", "--uts", "--ipc", "--net")
        command = [*enter, "--pid", *self.as_user, *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S_MAX, check=False)

    def run(self, *words: str) -> str:
        """Run a command that must succeed, and return its standard output."""
        done = self.execute(*words)
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Signal PID 1, and return its exit status."""
        os.kill(descendants(self.engine.pid)[0], number)
        return self.engine.wait(WAIT_S_MAX)
