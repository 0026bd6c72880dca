"""Random CustomResourceDefinitions and their objects, for the part `custom`."""
