"""Parts of the networks of a policy: layers, trunks, recurrent cells, and their flat parameter vector."""
