"""Sans-I/O core of rollup-boost: flashblock validation and submission, getPayload handling and health.

`block_state` and `validation` move a flashblock through its stages. `get_payload` answers the op-node, and
`fallback_building` decides when the fallback EL continues a block.
"""
