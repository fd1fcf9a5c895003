"""Where each component's code is: a table that can be read without importing any of it."""

from __future__ import annotations

from collections.abc import Mapping

PROGRAM_KEY = "program"
EXTERNAL_COMPONENT = "flashblocks.actors.external.actor:ExternalBinary"
# What each component is made of; "module:Class", imported only where it runs.
COMPONENTS: Mapping[str, str] = {
    "op-node": "flashblocks.actors.op_node.actor:OpNode",
    "conductor": "flashblocks.actors.conductor.actor:Conductor",
    "rollup-boost": "flashblocks.actors.rollup_boost.actor:RollupBoost",
    "builder": "flashblocks.actors.builder.actor:Builder",
    "fallback-el": "flashblocks.actors.fallback_el.actor:FallbackEl",
    "websocket-proxy": "flashblocks.actors.websocket_proxy.actor:WebsocketProxy",
    "rpc-node": "flashblocks.actors.rpc_node.actor:RpcNode",
    "ingress": "flashblocks.actors.ingress.actor:Ingress",
    "l1": "flashblocks.actors.l1.actor:L1",
    "page": "flashblocks.cli.page.actor:Page",  # above the drills, whose buttons it has
}


def locate_component(component: str) -> tuple[str, str]:
    """The module and class of a component name; ``module:Class`` names one that is not in the table."""
    target = component if ":" in component else COMPONENTS[component]
    module, _, name = target.partition(":")
    return module, name
