"""Reductions whose weighting follows from the contributions and their tokens alone."""

from swarm.averaging.reduce import reduce, robust
from swarm.averaging.state import policy


def weighting_of(contributions, tokens):
    return robust.robust_weighting(contributions, tokens, policy.contribution_shares(tokens))


def combine(contributions, tokens, weighting=None):
    return reduce.combine(contributions, weighting or weighting_of(contributions, tokens))


def reduce_part(contributions, tokens, feedback, *, weighting=None, **options):
    return reduce.reduce_part(contributions, weighting or weighting_of(contributions, tokens), feedback, **options)
