"""What clusters on one machine and on many share: the plan, ports, endpoints, run directory and component actor."""
