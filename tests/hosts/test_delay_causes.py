"""On the head of a deployed cluster, Jaeger names each cause of delay, and a report names its slowest transaction."""

import shutil

import pytest

from flashblocks.actors.cluster.jaeger import JAEGER, JaegerError, find_jaeger
from tests.hosts.deployment import EDGE, HEAD, NAME, OPERATOR, SEQUENCERS, Deployment
from tests.hosts.machines import Machines
from tests.system import delay_causes

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(1200)]

PROGRAM = "/root/own-jaeger"
SCRIPT = "/root/delay_causes.py"


def test_the_trace_alone_names_each_cause() -> None:
    try:
        program, _ = find_jaeger(JAEGER)
    except JaegerError:
        pytest.skip(f"no {JAEGER} on the PATH")
    with Machines((OPERATOR, HEAD, *SEQUENCERS[:2], EDGE)) as machines:
        site = Deployment(machines, SEQUENCERS[:2])
        site.ray_up()
        head = machines[HEAD]
        shutil.copy(program, head.file(PROGRAM))
        shutil.copy(delay_causes.__file__, head.file(SCRIPT))
        site.up("--groups", "3", "--jaeger", PROGRAM)
        print(head.run("python", SCRIPT, NAME, timeout_s=900).stdout)
        site.down()
