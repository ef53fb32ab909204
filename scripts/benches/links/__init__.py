"""Real peers behind emulated home lines: speed, traffic, rounds, joining and churn."""
