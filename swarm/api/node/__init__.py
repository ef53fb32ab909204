"""The ranks of one `torchrun` job as one peer. A script with a single process uses nothing in this package.

The first rank is an ordinary `LoopPeer`, with the home folder and the network. Within each call of `swarm.Optimizer`,
it sends orders (ranks.py) that the other ranks carry out (roles.py), such as to move weights (shards.py).
"""
