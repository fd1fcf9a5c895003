"""The error of operations on a running cluster, in a module that the supervisor can import at no cost."""


class ClusterError(RuntimeError):
    """An operation on a running cluster failed. The message gives the cause and, where possible, a remedy."""
