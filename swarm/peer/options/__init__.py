"""The command line of a peer, and the choices that it remembers."""
