"""Single parts of a peer: the inner step, the codec, and reading and sharing text."""
