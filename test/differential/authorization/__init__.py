"""The inputs of the part `authorization`, and how its requests are sent and judged."""
