"""Rounds: how the peers that hold a fragment agree on its next version. Read `averaging/round/protocol.py` first.

scheduler.py finds the rounds that are due, decisions/opening.py decides who opens one, and invitees.py chooses its
members. Four functions then follow the protocol from top to bottom:

    Opener._attempt         invites the members, collects the reducers' results, and signs and sends the commit
    Member._contribute      copies the drift, encodes and pushes it part by part, and answers the opener
    CommitApplier._apply    checks a commit, fetches its results, takes the outer step, and moves the ledger
    Averager._end_round     does whatever must follow each commit, in an order that matters

follow.py replays missed commits, or downloads the state. The arithmetic belongs to the run's method (methods/). Only
config/averaging.py reads the keys that select it, and other code asks for its traits.
"""
