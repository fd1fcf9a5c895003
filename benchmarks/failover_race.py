"""Compare failover under upstream op-conductor and under this project's conductor, on the same machine.

    python benchmarks/failover_race.py [--op-node PATH] [--op-conductor PATH] [--kills 10] [OPTION OF `up` …]

Each run kills the leader's conductor in a cluster of three groups, with `flashblocks audit`. Only the conductor
differs: op-conductor with default timeouts, op-conductor with shorter timeouts, and this project's. Results depend on
the machine, so keep it otherwise idle.
"""

from __future__ import annotations

import argparse
import json
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from flashblocks.actors.cluster.endpoints import decode_endpoints
from flashblocks.actors.cluster.run_directory import running_clusters
from flashblocks.actors.external.programs import KNOWN_PROGRAMS

NAME = "race"
TUNED = " --raft.heartbeat-timeout=200ms --raft.lease-timeout=100ms"
"""One fifth of op-conductor's default timeouts, which is viable for hosts on the same network."""
FLASHBLOCKS = (sys.executable, "-m", "flashblocks.cli.main")


def measure(up_options: list[str], kills: int) -> dict[str, float]:
    """Start a cluster, audit it while its leader is killed repeatedly, and return the figures."""
    up = ["up", "--detach", "--no-page", "--groups=3", "--name", NAME, *up_options]
    subprocess.run([*FLASHBLOCKS, *up], check=True, stdout=sys.stderr)
    try:
        endpoints = decode_endpoints(running_clusters()[NAME].endpoints.read_bytes())
        assert endpoints.rpc is not None
        with tempfile.TemporaryDirectory() as directory:
            keys = Path(directory, "keys")
            keys.write_text("\n".join(account.private_key for account in endpoints.accounts))
            audit = ["audit", "--stream", endpoints.stream[0], "--rpc", endpoints.rpc.http, "--key-file", str(keys)]
            fault = ["--fault", shlex.join([*FLASHBLOCKS, "leader", "kill", "--name", NAME]), f"--count={kills}"]
            output = subprocess.run(
                [*FLASHBLOCKS, *audit, *fault, "--json"], check=False, stdout=subprocess.PIPE
            ).stdout
    finally:
        subprocess.run([*FLASHBLOCKS, "down", "--name", NAME], check=True, stdout=sys.stderr)
    result = json.loads(output)
    return {
        "leaders killed": result["kills"],
        "longest gap in the stream, p50, ms": result["gap_ms_p50"],
        "longest gap in the stream, worst, ms": result["gap_ms_max"],
        "preconfirmed transactions": result["preconfirmations"],
        "of them lost, moved or reordered": len(result["broken_preconfirmations"]),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--op-node", default="op-node", help="path to upstream's op-node (default: %(default)s)")
    parser.add_argument("--op-conductor", default="op-conductor", help="path to op-conductor (default: %(default)s)")
    parser.add_argument("--kills", type=int, default=10, help="leader kills per conductor (default: %(default)s)")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options, up_options = parser.parse_known_args()
    for program in (options.op_node, options.op_conductor):
        if shutil.which(program) is None:
            print(f"skipped: {program} not found")
            return
    tuned = KNOWN_PROGRAMS["conductor"]["op-conductor"].command.replace("{program}", options.op_conductor) + TUNED
    conductors = {"op-conductor": ["--conductor", options.op_conductor], "tuned": ["--conductor", tuned], "ours": []}
    shared = ["--op-node", options.op_node, *up_options]
    table = {name: measure([*shared, *conductor], options.kills) for name, conductor in conductors.items()}
    if options.json:
        print(json.dumps(table, indent=2))
        return
    print(f"{'':40}" + "".join(f"{name:>16}" for name in table))
    for row in table["ours"]:
        print(f"{row:40}" + "".join(f"{column[row]:>16.0f}" for column in table.values()))


if __name__ == "__main__":
    main()
