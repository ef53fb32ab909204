"""What a peer does once its training has ended."""
