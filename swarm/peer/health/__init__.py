"""Changes to a run while it trains: the owner's amendments, and recovery from a collapse."""
