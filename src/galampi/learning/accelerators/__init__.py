"""Compiled and hand-derived code that computes what the plain torch of `learning` defines. `choose` selects it."""
