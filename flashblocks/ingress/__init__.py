"""Sans-I/O logic of the ingress: validate transactions, queue them and decide where to forward them."""
