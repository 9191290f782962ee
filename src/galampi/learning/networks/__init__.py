"""The networks of a policy as plain torch modules."""
