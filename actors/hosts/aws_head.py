"""Turns the protections of a head on AWS back on, which ``ray down`` needs turned off.

EC2 applies ``node_config`` only to a new instance. Without them, the next edit of the head would replace it.
"""

import importlib
import json
from pathlib import Path

PROTECTIONS = ("DisableApiStop", "DisableApiTermination")


def protect_head(config_path: Path) -> str:
    """Apply the protections in the launcher's file to the running head. Return a warning, or an empty string."""
    try:
        config = json.loads(config_path.read_bytes())  # as `ray up` writes it
        node_config = config["available_node_types"][config["head_node_type"]]["node_config"]
        provider = config["provider"]
    except OSError, ValueError, KeyError:
        return ""  # Ray reports a file that it cannot use
    wanted = [name for name in PROTECTIONS if node_config.get(name)]
    if provider.get("type") != "aws" or not wanted:
        return ""
    filters = {
        "tag:ray-cluster-name": config["cluster_name"],
        "tag:ray-node-type": "head",
        "instance-state-name": "running",
    }
    try:
        boto3 = importlib.import_module("boto3")  # only a head on AWS has it
        ec2 = boto3.resource("ec2", region_name=provider["region"], **provider.get("aws_credentials", {}))
        for head in ec2.instances.filter(Filters=[{"Name": key, "Values": [value]} for key, value in filters.items()]):
            for name in wanted:
                head.modify_attribute(**{name: {"Value": True}})
    except Exception as error:  # Ray must start nevertheless, also with a role from before this permission was needed
        return (
            f"WARNING: cannot turn on the head's stop and termination protection ({error}); turn it on in EC2, "
            "or allow the head's role ec2:ModifyInstanceAttribute"
        )
    return ""
