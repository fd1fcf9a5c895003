"""Sans-I/O admission of transactions under overload, for the rpc-node and the ingress: docs/design/admission.md."""
