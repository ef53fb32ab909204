"""Taking turns: members of a private run leave its newest state in the mailbox of their rendezvous peer."""
