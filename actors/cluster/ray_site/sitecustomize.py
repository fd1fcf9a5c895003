"""Keeps Ray's dashboard process from contacting addresses that the user did not give.

Ray starts that process on every head, also without the dashboard. Even with usage statistics off, it asks the metadata
addresses of three clouds, and tells Ray's authors that statistics are off. Ray has no option for either, and gives the
process no environment of its own. So this directory is on the ``PYTHONPATH`` of Ray's processes, and Python imports
this module when it starts.
"""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

DASHBOARD_PROGRAM = os.path.join("ray", "dashboard", "dashboard.py")
INVALID_PROXY = "disabled://"  # `requests` rejects it before it resolves a name or opens a socket


def restrict_dashboard() -> None:
    """Make every use of `requests` fail, and turn off the search for Grafana and Prometheus."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    os.environ["ALL_PROXY"] = INVALID_PROXY
    for name in ("RAY_GRAFANA_HOST", "RAY_PROMETHEUS_HOST"):
        os.environ.setdefault(name, "DISABLED")


def run_hidden_module() -> None:
    """Run the ``sitecustomize`` of the installation, if it has one, because this one hides it."""
    others = [path for path in sys.path if os.path.basename(path) != "ray_site"]
    spec = PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


if __name__ == "sitecustomize":
    run_hidden_module()
    if any(word.endswith(DASHBOARD_PROGRAM) for word in sys.orig_argv):
        restrict_dashboard()
