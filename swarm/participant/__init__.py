"""The life cycle of a peer in a run: join, train, leave."""
