"""How the reducer of a part averages contributions of which some may be wrong. Read `reduce.py`, then `robust.py` and
`trust.py`."""
