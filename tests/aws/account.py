"""An AWS account that moto emulates, with made-up keys, in a network namespace without a route.

`ray up` and `ray down` are Ray's own. The instances do not exist, so `ssh` does nothing, and `rsync` copies into one
directory that stands for the head's home. `head.py` runs what the head would.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.cluster.ray_environment import server_environment
from flashblocks.actors.cluster.ray_site.sitecustomize import AUTOSCALER_PROGRAM
from tests.cli.cluster_files import ROOT, load, yaml
from tests.support.waiting import wait_until
from tests.system.namespaces import Namespace, loopback_only

FILE = "docs/cluster-aws.yaml"
PORT = 5000
COMMAND_S_MAX = 600
STAND_INS = {
    "ssh": "#!/bin/sh\n",
    "rsync": """#!/bin/bash
target=${@: -1}
target=$HEAD_HOME/${target#*:\\~/}
mkdir -p "$(dirname "$target")" && rm -rf "$target" && cp -r "${@: -2:1}" "${target%/}"
""",
}
CALL = """
import boto3, json, sys
service, method, arguments = sys.argv[1:]
print(json.dumps(getattr(boto3.client(service), method)(**json.loads(arguments)), default=str))
"""


class Account:
    """The account, an operator's machine, and `config`, which is the launcher's file with the account's ids."""

    def __init__(self, namespace: Namespace, directory: Path) -> None:
        self.config = load(FILE)
        self._namespace = namespace
        self._file = directory / "cluster-aws.yaml"
        self._head_home = directory / "head"
        (programs := directory / "bin").mkdir()
        for name, text in STAND_INS.items():
            (programs / name).write_text(text)
            (programs / name).chmod(0o755)
        (directory / "operator").mkdir()
        self.environment = {  # nothing is inherited, so that no real key or proxy is used
            "PATH": f"{programs}:{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(directory / "operator"),
            "HEAD_HOME": str(self._head_home),
            "TMPDIR": str(directory),
            "FLASHBLOCKS_RUN_ROOT": str(directory / "run"),
            "RAY_USAGE_STATS_ENABLED": "0",
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{PORT}",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ACCESS_KEY_ID": "made-up",
            "AWS_SECRET_ACCESS_KEY": "made-up",
            "AWS_DEFAULT_REGION": self.config["provider"]["region"],
        }

    def run(self, *words: str | Path, check: bool = True, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the namespace, from the repository's root."""
        done = subprocess.run(
            self._namespace.command(*words),
            cwd=ROOT,
            env=self.environment | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_S_MAX,
            check=False,
        )
        assert not check or done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done

    def call(self, method: str, service: str = "ec2", **arguments: Any) -> Any:
        """Call AWS's API, as an operator does in the console."""
        return json.loads(self.run("python", "-c", CALL, service, method, json.dumps(arguments)).stdout)

    def prepare(self) -> None:
        """Create and enter what the file asks the operator for."""
        subnets = sorted(self.call("describe_subnets")["Subnets"], key=lambda each: each["AvailabilityZone"])
        group = self.call("create_security_group", GroupName="chain", Description="chain", VpcId=subnets[0]["VpcId"])
        self.call("create_instance_profile", "iam", InstanceProfileName="flashblocks-head")
        ids = {f"subnet-0123456789abcdef{zone}": each["SubnetId"] for zone, each in zip("abc", subnets, strict=True)}
        ids["sg-0123456789abcdef0"] = group["GroupId"]
        ids["ami-0123456789abcdef0"] = self.call("describe_images", Owners=["amazon"])["Images"][0]["ImageId"]
        text = (ROOT / FILE).read_text()
        for example, created in ids.items():
            text = text.replace(example, created)
        self.config = yaml.safe_load(text)

    def ray(self, verb: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run `ray up` or `ray down` with `config`."""
        self._file.write_text(yaml.safe_dump(self.config))
        return self.run("ray", verb, "-y", self._file, check=check)

    def run_head(self, *steps: str, is_patched: bool = True, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run steps of `head.py`. The last argument makes the patches of Ray take the process for the autoscaler."""
        variables |= {"HOME": str(self._head_home), **(server_environment({}) if is_patched else {})}
        return self.run("python", "-P", Path(__file__).with_name("head.py"), *steps, AUTOSCALER_PROGRAM, **variables)

    def instances(self, state: str) -> dict[str, dict[str, Any]]:
        """Return the instances in a state by id, each with its node type under the key `type`."""
        found = self.call("describe_instances", Filters=[{"Name": "instance-state-name", "Values": [state]}])
        return {
            each["InstanceId"]: each
            | {"type": {tag["Key"]: tag["Value"] for tag in each["Tags"]}["ray-user-node-type"]}
            for reservation in found["Reservations"]
            for each in reservation["Instances"]
        }


@contextmanager
def emulated_account(directory: Path) -> Iterator[Account]:
    """Yield a prepared account, or skip the test without moto or root."""
    if find_spec("moto") is None:
        pytest.skip("needs moto; run: make test-all SUITE=aws")
    with loopback_only() as namespace, (directory / "moto.log").open("w") as log:
        assert (
            not namespace.run("ip", "route") and len(namespace.run("ip", "-o", "link", "show", "up").splitlines()) == 1
        )
        account = Account(namespace, directory)
        command = namespace.command("moto_server", "-H", "127.0.0.1", "-p", str(PORT))
        with subprocess.Popen(command, env=account.environment, stdout=log, stderr=log) as server:
            try:
                wait_until(lambda: f":{PORT}" in namespace.run("ss", "-ltn"), "moto listens", wait_s_max=COMMAND_S_MAX)
                account.prepare()
                yield account
            finally:
                server.terminate()
