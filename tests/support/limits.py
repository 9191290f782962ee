"""The only time limit of the tests, for deadlocks. Tests that pass never come near it."""

DEADLOCK_S = 1800.0
