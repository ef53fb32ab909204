"""Finding peers and runs: the DHT, heartbeats and the directory of living peers."""
