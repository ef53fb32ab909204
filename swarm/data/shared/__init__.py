"""Text that the peer that starts a run shares with all others: its chunks, and who reads which rows."""
