"""Plans of experiments: each expands to a sweep, whose finished runs are recorded and checked against it."""
