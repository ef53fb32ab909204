"""Rounds over emulated home lines: speed, traffic, joining, churn and crowds."""
