"""Random schedules of every kind of fault, played on the head by the pytest of a user who is not root.

FLASHBLOCKS_SCHEDULES sets their number, FLASHBLOCKS_SCHEDULE_S their length, and TEST_SEED the seeds. Each has a
directory in FLASHBLOCKS_HOSTS_KEEP with pytest's output, and after a failure with the evidence and the hosts' logs.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.hosts.deployment import HEAD, MEASUREMENTS, Deployment
from tests.hosts.fault_site import EVIDENCE, deployed_for_faults, effects, pytest_command
from tests.hosts.machines import KEEP_LOGS_VARIABLE
from tests.support.seeds import seeds

SCHEDULES = int(os.environ.get("FLASHBLOCKS_SCHEDULES", "1"))
SCHEDULE_S = float(os.environ.get("FLASHBLOCKS_SCHEDULE_S", "300"))
GROUPS = int(os.environ.get("FLASHBLOCKS_SCHEDULE_GROUPS", "3"))  # five hosts that keep restarting starve two cores
SCHEDULE_S_MAX = SCHEDULE_S + 600
INTERRUPT_S_MAX = 60
START_S_MAX = 600
SUMMARY_STARTS = ("PASS", "FAIL", "INCONCLUSIVE", "at stake", "longest silence")
USER_TEST = """
from flashblocks.chaos.api import Schedule


def test_schedule(flashblocks):
    with flashblocks.checked() as report:
        flashblocks.play(Schedule.random(seed={seed}, seconds={seconds}))
    print(report)
    assert report.passed
"""

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(START_S_MAX + SCHEDULE_S_MAX)]


class Sites:
    """Lends one deployment to the schedules, and replaces it after a failure, which may have left it broken."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._site: Deployment | None = None

    @contextmanager
    def lend(self) -> Iterator[Deployment]:
        site = self._site or self._stack.enter_context(deployed_for_faults(GROUPS))
        self._site = None
        with ExitStack() as on_failure:
            on_failure.push(self._stack)
            yield site
            on_failure.pop_all()
        self._site = site


@pytest.fixture(scope="module")
def sites() -> Iterator[Sites]:
    with ExitStack() as stack:
        yield Sites(stack)


def play(site: Deployment, seed: int, output: Path) -> None:
    head = site.machines[HEAD]
    limit = "timeout", "--signal=INT", f"--kill-after={INTERRUPT_S_MAX}", str(SCHEDULE_S_MAX)
    command = head.wrap_command(*limit, *pytest_command(head, USER_TEST.format(seed=seed, seconds=SCHEDULE_S)))
    with output.open("w") as file:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, check=False)
    text = output.read_text()
    assert done.returncode == 0, text
    assert "leaves out" not in text and "not observed" not in text
    assert effects(site) == set()


def summarize(seed: int, outcome: str, output: Path) -> None:
    lines = output.read_text().splitlines() if output.exists() else []
    figures = dict.fromkeys(line for line in lines if line.startswith(SUMMARY_STARTS))
    MEASUREMENTS.append("; ".join([f"seed {seed} {outcome}", *figures]))
    print(f"\n{MEASUREMENTS[-1]}", flush=True)


@pytest.mark.parametrize("number", range(1, SCHEDULES + 1))
def test_random_schedule_loses_nothing(sites: Sites, number: int, tmp_path: Path) -> None:
    (seed,) = seeds(number, 1)
    kept = Path(os.environ.get(KEEP_LOGS_VARIABLE) or tmp_path, f"seed-{seed}")
    kept.mkdir(parents=True, exist_ok=True)
    outcome = f"failed, see {kept}"
    try:
        with sites.lend() as site:
            try:
                play(site, seed, kept / "pytest.txt")
            except BaseException:
                if (evidence := site.machines[HEAD].file(EVIDENCE)).exists():
                    for directory in (each for each in evidence.iterdir() if not each.is_symlink()):
                        shutil.copytree(directory, kept / directory.name, dirs_exist_ok=True)
                site.machines.save_logs(kept / "hosts")
                raise
        outcome = "passed"
    finally:
        summarize(seed, outcome, kept / "pytest.txt")
