"""The name of the file that lists a cluster's processes. Both the components and the cluster's own code read it."""

ENDPOINTS_FILE = "endpoints.json"
