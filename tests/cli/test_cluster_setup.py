"""cluster-setup.sh, on a small tree and with a fake pip."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from flashblocks.actors.hosts.ray_probe import Mode
from flashblocks.actors.hosts.ray_tls import NodeTls
from flashblocks.actors.hosts.ray_watchdog import WatchdogFiles
from flashblocks.wire.protocol import PROTOCOL
from tests.support.installations import check_out_release

pytestmark = [pytest.mark.extended, pytest.mark.skipif(shutil.which("rsync") is None, reason="needs rsync")]

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "cluster-setup.sh"
MODIFIED_AT = 1_700_000_000
PROTOCOL_SOURCE = (ROOT / "flashblocks/wire/protocol.py").read_text()
PROTOCOL_RANGE = f"VersionRange({PROTOCOL.lowest}, {PROTOCOL.highest})"
USERS_FILES = dict.fromkeys(
    ("data/jwt.hex", ".git/HEAD", "build/notes", "mine.egg-info/PKG-INFO", "chaos/my test.py", "chaos/a\\b\n"),
    "the user's",
)
# Each program fails if its arguments contain $FAILING.
PYTHON = """#!/bin/bash
[[ $1 == -m ]] && install -D "$0" "$3/bin/python" && mkdir -p "$3/lib/${0##*/}"
[[ $* == *$FAILING* ]] && exit 1
[[ $1 == --version ]] && exec echo "Python ${0##*/python}.1"
cp "$(dirname "$0")/pip" "$3/bin"
"""
PIP = """#!/bin/bash
source=~/.flashblocks/source
packages=~/.flashblocks/venv/lib/python3.14/site-packages
[[ $* == *--no-deps* ]] && mkdir $source/build && rm -rf ~/installed
[[ $* == *$FAILING* ]] && exit 1
[[ $* == *"--require-hashes -r $source/cli/install/pytest.lock" ]] && exec touch ~/pytest
if [[ $* == *"--require-hashes -r $source/requirements.lock" ]]; then
    rm -rf $packages/ray-* && exec mkdir -p $packages/$(sed 's/==/-/; s/ .*//' $source/requirements.lock).dist-info
fi
cp -r "${@: -1}/flashblocks" $packages && cp -r "${@: -1}/raft" ~/installed && echo "the package is installed"
"""
PACKAGES = ("flashblocks", "raft", "tracing", "actors", "chaos", "cli")
LIST_INSTALLATION = "find .bashrc .flashblocks/venv installed -printf '%p %C@\\n'"


class Host:
    """A home directory, which is updated as Ray's launcher would."""

    def __init__(self, directory: Path, launcher: Path = ROOT / "cluster.yaml") -> None:
        self.home = directory / "home"
        self.sources = directory / "sources"
        self.config = yaml.safe_load(launcher.read_text())
        self.script = self.config["setup_commands"][0].split()[1]
        self.tree = self.home / Path(self.script).parent.relative_to("~")
        (self.home / "bin").mkdir(parents=True)
        for name, text in (("python3.13", PYTHON), ("python3.14", PYTHON), ("python3.15", PYTHON), ("pip", PIP)):
            (self.home / "bin" / name).write_text(text)
            (self.home / "bin" / name).chmod(0o700)

    def run(self, command: str, failing: str = "no argument") -> str:
        variables = {"HOME": str(self.home), "PATH": f"{self.home}/bin:{os.defpath}", "FAILING": failing}
        return subprocess.check_output(["bash", "-c", command], env=variables, cwd=self.home, text=True)

    def copy(self, tree: str, *, script: Path = SCRIPT, ray: str = "2.1", protocol: str = "4, 4") -> None:
        """Copy the tree of that name from an operator's machine."""
        files = dict.fromkeys(("pyproject.toml", "setup.py", "README.md"), "")
        files |= {f"{name}/__init__.py": "" for name in PACKAGES}
        files |= {f"raft/{name}": text for name, text in modules_of(tree).items()}
        files[SCRIPT.name] = script.read_text()
        files["requirements.lock"] = f"ray=={ray} \\\n"
        files["flashblocks/wire/protocol.py"] = PROTOCOL_SOURCE.replace(PROTOCOL_RANGE, f"VersionRange({protocol})")
        shutil.rmtree(self.sources, ignore_errors=True)
        for path in write_files(self.sources, files):
            os.utime(path, (MODIFIED_AT, MODIFIED_AT))
        self._rsync(lambda _, source: self.sources / source)

    def _rsync(self, locate: Callable[[str, str], Path]) -> None:
        for target, source in self.config["file_mounts"].items():
            if not source.startswith(("~", "/")):
                path = locate(target, source)
                self.run(f"mkdir -p $(dirname {target}) && rsync -a {path}{'/' * path.is_dir()} {target}")

    def set_up(self, failing: str = "no argument", prefix: str = "") -> str:
        return "".join(self.run(f"{prefix}{command} 2>&1", failing) for command in self.config["setup_commands"])

    def update(self, tree: str, failing: str = "no argument", **release: str) -> bool:
        """Install *tree* on a head. Return whether the package was replaced."""
        self.copy(tree, **release)
        output = self.set_up(failing)
        assert self.installed() == modules_of(tree)
        return "the package is installed" in output

    def follow(self, head: Host) -> str:
        """Update a worker as the autoscaler of *head* would."""
        self._rsync(lambda target, _: head.home / target.removeprefix("~/"))
        return self.set_up(prefix="export RAY_HEAD_IP=192.0.2.10; ")

    def installed(self) -> dict[str, str]:
        return {path.name: path.read_text() for path in (self.home / "installed").iterdir()}

    @contextmanager
    def running_ray(self) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("HOME", str(self.home))
            lock = WatchdogFiles("192.0.2.11").try_lock()
        try:
            yield
        finally:
            os.close(lock)

    @contextmanager
    def refusal(self, reason: str) -> Iterator[None]:
        """Expect the setup to fail with this reason, and to leave the installation as it is."""
        before = self.run(LIST_INSTALLATION)
        with pytest.raises(subprocess.CalledProcessError) as failure:
            yield
        assert reason in failure.value.output
        assert self.run(LIST_INSTALLATION) == before


def modules_of(tree: str) -> dict[str, str]:
    return {"__init__.py": "", f"only_in_{tree}.py": "", "shared.py": tree}


def write_files(directory: Path, files: dict[str, str]) -> list[Path]:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    return [directory / name for name in files]


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return check_out_release("0.8.0", tmp_path_factory.mktemp("released"), "cluster.yaml", SCRIPT.name)


@pytest.fixture(params=["this file", "the file of 0.8.0"])
def launcher(request: pytest.FixtureRequest) -> Path:
    return (ROOT if request.param == "this file" else request.getfixturevalue("released")) / "cluster.yaml"


def test_users_files_survive_every_update(launcher: Path, tmp_path: Path) -> None:
    head, worker = Host(tmp_path / "head", launcher), Host(tmp_path / "worker", launcher)
    head.update("a")
    worker.follow(head)
    directories = {host.home / "flashblocks" for host in (head, worker)} | {head.tree, worker.tree}
    paths = [path for directory in directories for path in write_files(directory, USERS_FILES)]
    for tree in "bcd":
        head.update(tree)
        worker.follow(head)
        assert worker.installed() == modules_of(tree)
    assert {path.read_text() for path in paths} == {"the user's"}


def test_users_files_survive_although_release_0_8_has_stamped_them(released: Path, tmp_path: Path) -> None:
    host = Host(tmp_path, released / "cluster.yaml")
    deleted_at_once = ("build/", "mine.egg-info/")
    files = {name: text for name, text in USERS_FILES.items() if not name.startswith(deleted_at_once)}
    paths = write_files(host.tree, files | {"raft/uncommitted.py": "the user's"})
    host.copy("a", script=released / SCRIPT.name)
    host.run("python3.14 -m venv ~/.flashblocks/venv && ln -sf /bin/true ~/.flashblocks/venv/bin/pip")
    host.set_up()
    assert {path.stat().st_mtime for path in paths} == {(host.tree / ".stamp").stat().st_mtime}
    host.run("rm -r ~/.flashblocks/venv")
    assert host.update("b")
    assert host.update("c")
    assert {path.read_text() for path in paths} == {"the user's"}


def test_clone_that_is_copied_onto_itself_is_installed_whole(released: Path, tmp_path: Path) -> None:
    host = Host(tmp_path, released / "cluster.yaml")
    host.update("a")
    write_files(host.tree, {"pyproject.toml": "pulled", "raft/pulled.py": "pulled"})
    host.set_up()
    assert host.installed() == modules_of("a") | {"pulled.py": "pulled"}


def test_worker_installs_only_what_the_head_has_installed(tmp_path: Path) -> None:
    head, worker = Host(tmp_path / "head"), Host(tmp_path / "worker")
    head.update("a")
    worker.follow(head)
    head.update("b")
    head.copy("c")
    with worker.refusal("are not those that the head has installed"):
        worker.follow(head)
    head.set_up()
    worker.follow(head)
    head.copy("d")
    assert "the package is installed" not in worker.follow(head), "a rebooted worker starts with what it has"
    assert worker.installed() == modules_of("c")


@pytest.mark.parametrize(
    ("old", "reason"),
    [({"protocol": "3, 3"}, "speaks protocol 3 instead of 4"), ({"ray": "2.0"}, "ray-2.0 instead of ray-2.1")],
)
def test_every_host_refuses_while_the_old_ray_runs_there_or_on_its_head(old, reason, launcher, tmp_path) -> None:
    head, worker = Host(tmp_path / "head", launcher), Host(tmp_path / "worker", launcher)
    head.update("b")  # the operator has tried this release before, and has gone back
    worker.follow(head)
    head.update("a", **old)
    worker.follow(head)
    with worker.running_ray():
        with head.running_ray(), head.refusal(reason):
            head.update("b")
        with worker.refusal(reason):
            worker.follow(head)
    with worker.refusal("The Ray head 192.0.2.10 has not installed this release"):  # after a reboot
        worker.follow(head)

    assert head.update("b")
    with worker.running_ray(), worker.refusal("once it is up: flashblocks ray stop"):  # it has missed the stop
        worker.follow(head)
    worker.follow(head)
    assert worker.installed() == modules_of("b")


def test_raylet_whose_watchdog_was_killed_counts_as_running(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.update("a", protocol="3, 3")
    program = host.home / ".flashblocks/venv/lib/python3.14/site-packages/ray/core/src/ray/raylet/raylet"
    with (
        subprocess.Popen([program], executable="cat", stdin=subprocess.PIPE),
        host.refusal("flashblocks down --stop-ray"),
    ):
        host.update("b")
    assert host.update("b")


def test_release_with_a_common_protocol_is_installed_while_ray_runs(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.update("a")
    with host.running_ray():
        assert host.update("b", protocol="4, 5")
        assert host.update("c", protocol="5, 6")
        with host.refusal("This release needs a stop"):
            host.update("a")


def test_package_is_installed_only_when_the_tree_has_changed(tmp_path: Path) -> None:
    host = Host(tmp_path)
    assert [host.update(tree) for tree in "aab"] == [True, False, True]
    assert (host.home / ".bashrc").read_text().count("flashblocks/venv") == 1


@pytest.mark.parametrize("failing", ["--version", "-m venv", "--require-hashes", "--no-deps"])
def test_failed_step_ends_the_setup_and_is_repeated(failing: str, tmp_path: Path) -> None:
    host = Host(tmp_path)
    with pytest.raises(subprocess.CalledProcessError):
        host.update("a", failing=failing)
    assert not (host.home / ".bashrc").exists()
    assert host.update("a")


def test_environment_of_an_older_python_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.update("a")
    host.run("rm -r ~/.flashblocks/venv && python3.13 -m venv ~/.flashblocks/venv")
    before = host.run(LIST_INSTALLATION)
    with pytest.raises(subprocess.CalledProcessError):
        host.update("b")
    refusal = host.run(f"! bash {host.script} 2>&1")
    assert host.run(LIST_INSTALLATION) == before
    assert "needs Python 3.14" in refusal and "has python3.13" in refusal
    host.run(refusal.partition("On every host: ")[2].splitlines()[0])
    assert host.update("b")


@pytest.mark.parametrize("python", ["python3.13", "python3.15", "missing"])
def test_other_python_creates_no_environment_but_may_be_named_once_one_exists(python: str, tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.update("a")
    setup = f"bash {host.script} {python} 2>&1"
    host.run(setup)
    host.run("rm -r ~/.flashblocks/venv")
    assert f"{python} is not Python 3.14" in host.run(f"! {setup}")
    assert not (host.home / ".flashblocks/venv").exists()


def test_same_tree_is_installed_again_after_a_failed_update_or_an_installation_by_hand(tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.update("a")
    with pytest.raises(subprocess.CalledProcessError):
        host.update("b", failing="--no-deps")
    assert host.update("a")
    host.run("touch -d tomorrow ~/.flashblocks/venv/bin/flashblocks")
    assert host.update("a")


@pytest.mark.parametrize("failing", ["no argument", "pytest.lock"])
def test_only_the_head_gets_pytest_and_is_set_up_without_it_too(failing: str, tmp_path: Path) -> None:
    host = Host(tmp_path)
    host.update("a")
    assert not (host.home / "pytest").exists()
    (host.home / "ray_bootstrap_config.yaml").touch()
    assert host.update("b", failing=failing)
    assert (host.home / "pytest").exists() == (failing != "pytest.lock")
    assert host.run(". ~/.bashrc && printenv RAY_AUTH_MODE") == "token\n"


def test_shells_get_the_tls_variables_once_ray_has_written_them(tmp_path: Path, monkeypatch) -> None:
    host = Host(tmp_path)
    host.update("a")
    host.update("b")
    show = ". ~/.bashrc && echo ${RAY_USE_TLS-unset} ${RAY_TLS_CA_CERT-}"
    assert host.run(show) == "unset\n"
    monkeypatch.setenv("HOME", str(host.home))
    node = NodeTls("127.0.0.1")
    node.record_mode(Mode.TLS)
    node.prepare_start({"RAY_AUTH_TOKEN": "ab"}, "")
    assert host.run(show) == f"1 {node.credentials}\n"
    assert host.run(f"export RAY_USE_TLS=0; {show}") == "0\n"
    assert (host.home / ".bashrc").read_text().count("|| .") == 1


def test_last_line_of_the_users_bashrc_stays_intact_without_a_newline(tmp_path: Path) -> None:
    host = Host(tmp_path)
    (host.home / ".bashrc").write_text("PATH=~/.flashblocks/venv/bin:$PATH\nexport EDITOR=vi")
    host.update("a")
    assert host.run(". ~/.bashrc && printenv EDITOR RAY_AUTH_MODE") == "vi\ntoken\n"


def test_read_only_bashrc_that_has_the_path_does_not_end_the_setup(tmp_path: Path) -> None:
    host = Host(tmp_path)
    (host.home / ".bashrc").symlink_to("/proc/self/environ")  # not even root can write it
    assert host.update("a", failing="a variable with the text flashblocks/venv")


def test_script_leaves_a_checkout_alone(tmp_path: Path) -> None:
    host = Host(tmp_path)
    (host.home / "flashblocks").mkdir()
    shutil.copy(SCRIPT, host.home / "flashblocks")
    assert "run: make setup" in host.run(f"! bash ~/flashblocks/{SCRIPT.name} 2>&1")
    assert os.listdir(host.home / "flashblocks") == [SCRIPT.name]
