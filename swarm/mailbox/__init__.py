"""The mailbox of a rendezvous peer, in which the members of a private run leave its newest state for each other."""
