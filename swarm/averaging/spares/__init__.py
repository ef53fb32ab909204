"""Copies of fragments on the disks of peers that do not train them, so that a fragment outlives its holders.
`assignment.py` says who keeps which copy, `serving.py` gives copies to others, and `keeper.py` keeps them fresh.
If every copy is lost, `last_holders.py` decides whether to wait, and otherwise `rebuild.py` makes the fragment anew.
Read them in this order."""
