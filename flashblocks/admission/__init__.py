"""Sans-I/O admission of transactions under overload at an ingress: docs/design/admission.md."""
