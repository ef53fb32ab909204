"""What a peer measures in its run: validation, the best checkpoint and the scorecard."""
