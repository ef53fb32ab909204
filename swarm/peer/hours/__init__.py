"""Peers with different `--hours` pass the model on. Outside its hours, a peer *rests*: it serves its disk.

callback.py      attaches all this to a peer's life
resting.py       a resting peer's network and services
arrival.py       takes over from resting peers while a peer joins
stored_peer.py   the company and the model on disk, which averaging/takeover.py changes
checkpoints.py   gives a resting peer's newest checkpoint to another peer
outlook.py       says who has the newest model, and who trains next
"""
