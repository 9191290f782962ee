"""Faster versions of the plain code in `learning/`. Only `choose.py` decides when one is used."""
