"""Rules that change the length or the direction of the optimizer's steps."""
