"""A deployment that allows faults, as the manual describes it: with its firewall, and a user who is not root."""

import json
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from flashblocks.chaos.drills.catalogue import ON_VICTIMS_HOSTS, select_drills
from tests.docs.pages import ROOT, code_blocks
from tests.hosts.deployment import HEAD, NAME, SEQUENCERS, Deployment, deployed
from tests.hosts.firewall import close_undocumented_ports
from tests.hosts.machine import HOME, ORDINARY_USER, Machine

DRILLS = select_drills(["partition-*", "leader-*", "everybody-alone", "*-groups-dead", *ON_VICTIMS_HOSTS])
DRILL_S_MAX = 600.0
GROUPS = 3  # five saturate two slow cores, whose own failovers then overtake the faults
GRANTED_PROGRAM = "/usr/local/bin/flashblocks-net-admin"
EVIDENCE = f"{HOME}/evidence"
MAKE_WRITABLE = """
mkdir /dev/shm/upper /dev/shm/work
mount -t overlay -o lowerdir=/usr/local/bin,upperdir=/dev/shm/upper,workdir=/dev/shm/work overlay /usr/local/bin
"""
PRINTING_SUDO = """sudo() { printf '%q ' "$@"; echo; }"""


@contextmanager
def deployed_for_faults(groups: int, replaced_sources: Mapping[str, str] | None = None) -> Iterator[Deployment]:
    """Deploy a cluster, and grant the rights while it runs. The head gets none."""
    sequencers = SEQUENCERS[:groups]
    options = "--allow-faults", f"--groups={groups}"
    with deployed(
        *options, sequencers=sequencers, others=(), user=ORDINARY_USER, replaced_sources=replaced_sources
    ) as site:
        close_undocumented_ports(site.machines, sequencers)
        for name in site.workers:
            site.machines[name].run("sh", "-ec", MAKE_WRITABLE, as_root=True)
            grant_rights(site.machines[name])
        yield site


def grant_rights(host: Machine) -> None:
    """Run the manual's commands. The hosts have no sudo, so the user's shell expands them, and root runs the result."""
    (commands,) = (block for block in code_blocks(ROOT / "docs/how-to/deploy.md", "text") if GRANTED_PROGRAM in block)
    expanded = host.run("bash", "-ec", f"{PRINTING_SUDO}\n{commands}").stdout
    host.run("bash", "-ec", expanded, as_root=True)


def pytest_command(head: Machine, source: str) -> tuple[str, ...]:
    """Save a user's test on the head, and return the command that runs it against the cluster."""
    head.file(f"{HOME}/test_mine.py").write_text(source)
    options = "-qs", "-rN", f"--flashblocks-cluster={NAME}", f"--basetemp={EVIDENCE}", "-p", "no:cacheprovider"
    return sys.executable, "-BP", "-m", "pytest", "test_mine.py", *options  # HOME has a copy of the sources


def check_drill(site: Deployment, drill: str) -> None:
    """Check that a drill passes on the head, and leaves nothing on the hosts."""
    words = ("flashblocks", "drill", "run", drill, "--name", NAME, "--tps", "10", "--json")
    done = site.machines[HEAD].run(*words, timeout_s=DRILL_S_MAX)
    assert [result["verdict"] for result in json.loads(done.stdout)] == ["pass"]
    assert effects(site) == set()


def effects(site: Deployment) -> set[str]:
    """Return what faults have changed on any host. The firewall must be there too."""
    found = set()
    for name in site.workers:
        text = site.machines[name].run("sh", "-ec", "nft list tables; tc qdisc; ps -e -o stat=", as_root=True).stdout
        assert "table inet documented" in text
        signs = {"rules": "table inet flashblocks", "queue discipline": "htb", "stopped process": "\nT"}
        found |= {effect for effect, sign in signs.items() if sign in text}
    return found
