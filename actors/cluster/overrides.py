"""The component settings that ``flashblocks up --set COMPONENT.KEY=VALUE`` overrides: parsing and validation."""

from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError, build_plan
from flashblocks.actors.cluster.ports import cluster_ports
from flashblocks.actors.component.command_line import suggest
from flashblocks.actors.component.given_values import GivenValues, is_list
from flashblocks.actors.component.process import settings_type
from flashblocks.actors.component.registry import COMPONENTS, PROGRAM_KEY
from flashblocks.actors.component.settings import SettingsError, field_types, load

OVERRIDABLE = frozenset(
    {
        *("log_level", "idle_s_max", "per_ip_connection_limit", "instance_connection_limit", "second_opinions"),
        "stale_after_ms",
    }
)
"""The settings that the plan chooses, but on which no other component depends."""
SECRET_SUFFIXES = ("_keys", "_token")
SOMETIMES_PLANNED = frozenset(
    {
        *("rewindable", "keep_blocks", "skip_gap_before", "genesis_hash", "raft_joining_peers", "state_edits"),
        *("engine_host", "metrics_host", "metrics_port", "start_block"),
        *("op_node_urls", "conductor_urls", "rewind_op_node_urls"),
    }
)
"""The settings that the plan has only for some clusters."""


def parse_overrides(assignments: Iterable[str]) -> dict[str, dict[str, str]]:
    """Return *assignments* by component and key. A later one wins, as with any option.

    Raises:
        OptionsError: If one is malformed, or would replace an earlier list instead of extending it.
    """
    found: dict[str, dict[str, str]] = {}
    for assignment in assignments:
        target, equals, value = assignment.partition("=")
        component, _, key = target.strip().partition(".")
        if not (equals and key):
            raise OptionsError(f"--set {target}: expected COMPONENT.KEY=VALUE, such as builder.max_gas_per_txn=5000000")
        component = component.replace("_", "-")
        if component not in COMPONENTS:
            raise OptionsError(
                f"--set {target}: unknown component{suggest(component, COMPONENTS)} "
                f"The components are {', '.join(COMPONENTS)}"
            )
        key = key.replace("-", "_")
        values = found.setdefault(component, {})
        if values.get(key, value) != value and is_list(field_types(settings_type(component)).get(key)):
            raise OptionsError(f"--set {target} is repeated; give it once, with all values separated by commas")
        values[key] = value
    return found


def format_overrides(overrides: Mapping[str, Mapping[str, str]]) -> str:
    """Return the ``--set`` options that give *overrides*, without the values of secrets."""
    return " ".join(
        f"--set {component}.{key}={'***' if key.endswith(SECRET_SUFFIXES) else value}"
        for component, values in overrides.items()
        for key, value in values.items()
    )


def check_overrides(options: ClusterOptions) -> None:
    """Raise `OptionsError` unless every override is a valid setting that leaves the cluster's wiring alone."""
    # `flashblocks scale` may add an rpc-node later.
    counts = {name: max(count, 1) for name, count in options.counts.items()}
    plain = msgspec.structs.replace(options, overrides={}, **counts)
    plan = build_plan(plain, cluster_ports(**counts), Path("/"))
    for component, values in options.overrides.items():
        built_in = [each.settings for each in plan if each.component == component and PROGRAM_KEY not in each.settings]
        if not built_in:
            raise OptionsError(f"--set {component}.{next(iter(values))}: this cluster runs no built-in {component}")
        planned = built_in[0]
        fields = field_types(settings_type(component)).keys()
        valid = sorted(fields - (planned.keys() - OVERRIDABLE) - SOMETIMES_PLANNED)
        for key in values:
            if key in fields and key not in valid:
                raise OptionsError(
                    f"--set {component}.{key}: the components must agree on this setting, so the other options of "
                    "'up' decide it; see: flashblocks up --help"
                )
            if key not in valid:
                raise OptionsError(
                    f"--set {component}.{key}: unknown setting{suggest(key, valid)} "
                    f"The settings are {', '.join(valid)}; 'flashblocks run {component} --help' describes them"
                )
        given = GivenValues()
        for key, value in values.items():
            given.set(key, value, f"--set {component}.{key}")
        try:
            load(settings_type(component), planned | values)
        except SettingsError as error:
            raise OptionsError(given.explain(error)) from None
