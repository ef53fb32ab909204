"""How other peers reach this one and are admitted: addresses, tickets and invitations."""
