"""The process and its machine: launcher, ranks, signals, memory, streams and paths."""
