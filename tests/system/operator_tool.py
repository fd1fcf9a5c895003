"""A client that makes the same RPC calls as op-conductor-ops and reads the same configuration file."""

import json
import tomllib
import urllib.request
from pathlib import Path
from typing import Any

RESPONSE_S_MAX = 10.0


class Rejected(Exception):
    """The server responded with a JSON-RPC error."""


def post(url: str, method: str, *params: Any) -> Any:
    """Make a JSON-RPC call over plain HTTP. Raises Rejected on an error response."""
    body = json.dumps({"id": 1, "jsonrpc": "2.0", "method": method, "params": list(params)}).encode()
    request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=RESPONSE_S_MAX) as response:
        decoded = json.load(response)
    if "error" in decoded:
        raise Rejected(decoded["error"]["message"])
    return decoded["result"]


class Sequencer:
    """One `[sequencers.ID]` table of the op-conductor-ops configuration."""

    def __init__(self, name: str, described: dict[str, Any]) -> None:
        self.name = name
        self.raft_addr = described["raft_addr"]
        self.voting = described["voting"]
        self._conductor = described["conductor_rpc_url"]
        self._node = described["node_rpc_url"]
        self._rollup_boost = described["rollup_boost_debug_rpc_url"]

    def conductor(self, method: str, *params: Any) -> Any:
        return post(self._conductor, f"conductor_{method}", *params)

    def admin(self, method: str, *params: Any) -> Any:
        return post(self._node, f"admin_{method}", *params)

    def boost(self, method: str, *params: Any) -> Any:
        return post(self._rollup_boost, f"debug_{method}", *params)

    def unsafe_head(self) -> tuple[int, str]:
        unsafe = post(self._node, "optimism_syncStatus")["unsafe_l2"]
        return unsafe["number"], unsafe["hash"]


class Network:
    """One `[networks.NAME]` table of the op-conductor-ops configuration."""

    def __init__(self, path: Path, name: str) -> None:
        found = tomllib.loads(path.read_text())
        self.sequencers = [Sequencer(each, found["sequencers"][each]) for each in found["networks"][name]["sequencers"]]

    def leader(self) -> Sequencer | None:
        return next((each for each in self.sequencers if each.conductor("leader")), None)

    def active(self) -> Sequencer | None:
        return next((each for each in self.sequencers if each.admin("sequencerActive")), None)
