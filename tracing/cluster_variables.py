"""The OTEL_* variables that a cluster sets for its processes. Imports no SDK, so that `flashblocks up` starts fast."""

import os
from collections.abc import Mapping

from flashblocks.tracing import names

EXPORT_S = 2.0
"""Time after the end of a trace by which every component has exported its spans, with the default batching."""


def cluster_variables(variables: Mapping[str, str], cluster: str) -> dict[str, str]:
    """Return the variables to add so that spans carry the cluster's name."""
    attributes = (variables.get("OTEL_RESOURCE_ATTRIBUTES", "").strip(" ,"), f"{names.CLUSTER}={cluster}")
    return {"OTEL_RESOURCE_ATTRIBUTES": ",".join(filter(None, attributes))}


def exported_variables(variables: Mapping[str, str], cluster: str) -> dict[str, str]:
    """Return those of *variables* that the cluster's processes on other hosts need; none if there is no OTEL_* one."""
    found = {name: value for name, value in variables.items() if name.startswith("OTEL_")}
    return found and found | cluster_variables(variables, cluster)


def has_otel_variables() -> bool:
    """Return whether the environment has an OTEL_* variable."""
    return any(name.startswith("OTEL_") for name in os.environ)


def check_variables() -> None:
    """Call `remove_unusable_variables`, which imports the SDK, if the environment has an OTEL_* variable."""
    if has_otel_variables():
        from flashblocks.tracing.tracer import remove_unusable_variables

        remove_unusable_variables()
