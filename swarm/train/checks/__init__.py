"""What a peer tries on its own device before it trains: the device, its features, and the precision."""
