"""Converts between the spaces of gymnasium and the arrays of a policy: observations, actions and masks."""
