"""What a peer tells its user and observers about the run."""
