"""The mailbox of a rendezvous peer, which stores encrypted data for the members of private runs."""
