"""Who may take part in a run: tickets, membership and reputation."""
