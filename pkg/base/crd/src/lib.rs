//! CustomResourceDefinitions, and the schemas of custom resources. No I/O, no clock.
