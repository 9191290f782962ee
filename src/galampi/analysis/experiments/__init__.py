"""The records of an experiment's runs, and the tables and pictures that are computed from them."""
