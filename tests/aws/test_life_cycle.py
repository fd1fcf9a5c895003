"""The life cycle in the AWS section of docs/how-to/deploy.md, with Ray's launcher and autoscaler on moto.

moto emulates AWS's API. The tests cover the first `ray up` in three zones, edits of workers and of the head, `ray down`
and the next `ray up`, the head's stop protection, and the launch of a terminated worker's replacement. Failed updates
of workers are tested on a mock provider, in tests/actors/hosts/test_autoscaler.py.

moto's instances do not boot, and it checks no permissions. So SSH, the setup commands, Ray's servers and the chain do
not run, and the head's role, the security group's rules, the volumes and the instance sizes are untested.
"""

import re
from collections import Counter

import pytest

from tests.aws.account import FILE, emulated_account
from tests.cli.cluster_files import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(1800)]  # imports Ray; starts no cluster


@pytest.fixture
def account(tmp_path):
    """An account in which the commands in the file's header have started the cluster."""
    with emulated_account(tmp_path) as account:
        *first, last = re.findall(r"^#   ((?:flashblocks|ray) [^#\n]*)", (ROOT / FILE).read_text(), re.MULTILINE)
        assert last == f"ray up -y {FILE}"
        for command in first:
            account.run(*command.split())
        ray_up(account)
        yield account


def ray_up(account):
    account.ray("up")
    assert "WARNING" not in account.run_head("start", "scale").stderr


def ray_down(account):
    account.call("modify_instance_attribute", InstanceId=find(account, "head"), DisableApiStop={"Value": False})
    account.ray("down")
    assert not account.instances("running")


def find(account, node_type):
    (found,) = (name for name, each in account.instances("running").items() if each["type"] == node_type)
    return found


def edit(account, prefix, instance_type):
    for name, node_type in account.config["available_node_types"].items():
        if name.startswith(prefix):
            node_type["node_config"]["InstanceType"] = instance_type


def test_workers_and_the_heads_protection_outlast_edits_and_stops(account):
    first = account.instances("running")
    zones = Counter(each["Placement"]["AvailabilityZone"] for each in first.values() if "sequencer" in each["type"])
    assert len(first) == 7 and sorted(zones.values()) == [1, 2, 2]
    assert account.ray("down", check=False).returncode, "the head is protected"

    for name in ("sequencer-a", "edge"):  # the other sequencers share the first one's list
        account.config["available_node_types"][name]["node_config"]["BlockDeviceMappings"][0]["Ebs"]["VolumeSize"] = 200
    ray_up(account)
    assert account.instances("running").keys() == first.keys()
    ray_down(account)
    ray_up(account)
    assert account.instances("running").keys() == first.keys()

    edit(account, "head", "m7i.xlarge")
    assert account.ray("up", check=False).returncode, "the head is protected again"
    assert account.instances("running").keys() == first.keys()

    # A terminated worker's replacement has the edited settings, so that its node type has two kinds of instances.
    edit(account, "head", "m7i.large")
    edit(account, "sequencer", "c7i.4xlarge")
    broken = next(name for name, each in first.items() if each["type"] == "sequencer-a")
    account.call("terminate_instances", InstanceIds=[broken])
    ray_up(account)
    second = account.instances("running")
    assert [each["InstanceType"] for name, each in second.items() if name not in first] == ["c7i.4xlarge"]

    old_head = find(account, "head")
    ray_down(account)
    edit(account, "head", "m7i.xlarge")
    edit(account, "sequencer", "c7i.8xlarge")
    ray_up(account)
    assert account.instances("running").keys() - {find(account, "head")} == second.keys() - {old_head}
    assert account.instances("stopped").keys() == {old_head}


def test_unpatched_ray_leaves_the_stopped_workers_and_a_head_warns_if_it_stays_unprotected(account):
    ray_down(account)
    edit(account, "sequencer", "c7i.4xlarge")
    account.ray("up")
    account.run_head("scale", is_patched=False)
    assert sorted(each["type"][:9] for each in account.instances("stopped").values()) == ["sequencer"] * 5
    without_keys = account.run_head("start", AWS_ACCESS_KEY_ID="", AWS_SECRET_ACCESS_KEY="")
    assert "cannot turn on the head's stop and termination protection" in without_keys.stderr
