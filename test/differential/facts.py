"""The facts that parts attach to a difference, and that the field `given` of a row in intended.toml requires."""

SENT = "the client sent svcnet's value"
SENT_EMPTY = "the client sent an empty or zero value"
IDLE_WRITE = "Kubernetes has counted a write that changed nothing"
NO_CONDITIONS = "the client sent an endpoint without conditions"

HAS_ANALOGOUS_RIGHT = "Kubernetes grants the caller the analogous right of a default role"
NODE_LEASES = "the namespace is kube-node-lease"
OTHER_NAME = "the object does not have the node's name"

OTHER_VERSION = "the manager wrote in another version"
OTHER_VERSIONS = "a manager wrote in another version"
SPEC_IN_OTHER_VERSIONS = "all conflicts in the spec are with managers of other versions"
MISMATCH = "the object or the discarded status does not match the schema of a version"
SENT_NULL = "the client sent null"
OMITTED = "the client omitted all items of a stored map or list"
SENT_UNKNOWN = "the client sent an unknown field"

OPTIONAL_ITEM = "the expression formats a literal with a `?` item"
NESTED_OPTIONAL = "Kubernetes gives the expression a nested optional type"

SUSPENDED = "Kubernetes has suspended the Job"
ROLLING_OUT = "Kubernetes has not completed the rollout of a new template"

NO_NAME = "CoreDNS answers NXDOMAIN for the name's addresses"
