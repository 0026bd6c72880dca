"""The life of nodes: what the part `nodes` consists of."""
