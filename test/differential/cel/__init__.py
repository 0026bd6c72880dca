"""Random CEL expressions, and the schemas whose values they read."""
