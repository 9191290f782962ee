"""Actions: their distribution, and samples of it."""
