"""The parts of all learners that keep transitions: their form, the buffer, and the steps that are due on it."""
