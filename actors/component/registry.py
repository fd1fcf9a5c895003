"""Registry of component names and their implementing classes, readable without importing any component."""

from collections.abc import Mapping

PROGRAM_KEY = "program"
EXTERNAL_COMPONENT = "flashblocks.actors.external.actor:ExternalBinary"
# Values are "module:Class", imported only in the process that runs the component.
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
    "page": "flashblocks.cli.page.actor:Page",  # in the CLI layer because it imports the drills
}


def locate_component(component: str) -> tuple[str, str]:
    """Return the module and class name of a component, given its registered name or a literal ``module:Class``."""
    target = component if ":" in component else COMPONENTS[component]
    module, _, name = target.partition(":")
    return module, name
