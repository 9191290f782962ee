"""Normalisation of observations, rewards and advantages. The statistics are part of the vector that ranks average."""
