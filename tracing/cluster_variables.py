"""The OTEL_* variables that a cluster sets for its processes. Imports no SDK, so that `flashblocks up` starts fast."""

from __future__ import annotations

import os
from collections.abc import Mapping
from urllib.parse import urlsplit

from flashblocks.tracing import names


def cluster_variables(variables: Mapping[str, str], cluster: str, otlp_url: str = "") -> dict[str, str]:
    """Return the variables to add so that spans carry the cluster's name and go directly to `otlp_url`, if given."""
    attributes = (variables.get("OTEL_RESOURCE_ATTRIBUTES", "").strip(" ,"), f"{names.CLUSTER}={cluster}")
    added = {"OTEL_RESOURCE_ATTRIBUTES": ",".join(filter(None, attributes))}
    if otlp_url:
        added["OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"] = f"{otlp_url}/v1/traces"
        added["OTEL_EXPORTER_OTLP_TRACES_PROTOCOL"] = "http/protobuf"
        exempt = variables.get("no_proxy") or variables.get("NO_PROXY", "")
        if exempt != "*":  # the exporter would otherwise send even to loopback through HTTP_PROXY
            added["no_proxy"] = ",".join(filter(None, (exempt, urlsplit(otlp_url).hostname)))
    return added


def check_variables() -> None:
    """Call `remove_unusable_variables`, which imports the SDK, if the environment has an OTEL_* variable."""
    if any(name.startswith("OTEL_") for name in os.environ):
        from flashblocks.tracing.tracer import remove_unusable_variables

        remove_unusable_variables()
