"""The end of a run: peers agree on its result, and hand the weights to those that lack them."""
