"""The parts of test/release: the list of suites, and the engine that runs them."""
