"""A commit is the signed result of a round. `messages.py` defines it, `history.py` keeps the recent ones,
`result_fetcher.py` gets its results, and `apply.py` makes the next version of a fragment from them. `context.py` is
what all of averaging needs of the peer around it."""
