"""What an ingress does with a transaction. The ingress component and the standby in each rpc-node share it."""
