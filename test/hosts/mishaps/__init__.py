"""The mishap run: ordinary accidents in random order, and the recovery procedures of docs/data-safety.md."""
