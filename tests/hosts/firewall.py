"""Gives simulated hosts the firewall that the manual's table of ports describes."""

import re
from collections.abc import Mapping, Sequence

from tests.docs.pages import ROOT
from tests.hosts.deployment import EDGE, HEAD, OPERATOR
from tests.hosts.machines import Machines

PORT_ROW = re.compile(r"^\| (all|head|sequencer|edge) \| (\d[\d, –]*) \|[^|]*\| ([^|]*) \|$", re.MULTILINE)


def allowed_addresses(phrase: str, roles: Mapping[str, Sequence[str]]) -> set[str]:
    """Return the addresses that a cell of the column "Allow from" names."""
    named = [role for role in roles if re.search(rf"\b{role}\b", phrase)]
    assert named or phrase == "none", f"the table allows {phrase!r}, which names no known role"
    return {address for role in named for address in roles[role]}


def close_undocumented_ports(machines: Machines, sequencers: Sequence[str]) -> None:
    """Make the cluster's hosts drop each connection that the table does not allow. This process is a user."""
    hosts = {"head": [HEAD], "sequencer": sequencers, "edge": [EDGE], "all": [HEAD, *sequencers, EDGE]}
    roles = {
        role: [machines.address(name) for name in names]
        for role, names in (hosts | {"you": [OPERATOR], "operators": [HEAD]}).items()
    } | {"users": [machines.outside_address]}
    rows = PORT_ROW.findall((ROOT / "docs/reference/security.md").read_text())
    for name in hosts["all"]:
        rules = [
            f"ip saddr {{ {', '.join(sources)} }} tcp dport {{ {ports.replace('–', '-')} }} accept"
            for role, ports, phrase in rows
            if name in hosts[role] and (sources := allowed_addresses(phrase, roles))
        ]
        chain = ["type filter hook input priority 0", "iif lo accept", *rules, "tcp flags & (syn | ack) == syn drop"]
        machines[name].run("nft", f"table inet documented {{ chain input {{ {'; '.join(chain)}; }}; }}", as_root=True)
