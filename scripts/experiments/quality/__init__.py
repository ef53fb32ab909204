"""The loss that averaging costs, with honest and with malicious peers."""
