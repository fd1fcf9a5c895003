"""The live page: a browser view of the running cluster, with fault injection controls and a block explorer."""
