"""The distinct tokens of a row that a loss depends on, as a prefix tree.

Under causal attention, the hidden state of a token depends only on the tokens before it in its text. Texts that begin
alike, such as chats with one system prompt, therefore have the same hidden states up to their first difference. Padding
and the tokens after the last target of a text influence no prediction. The tree omits these tokens and the repetitions.
"""

from collections.abc import Sequence
from typing import NamedTuple

NO_PARENT = -1


class TokenTree(NamedTuple):
    """The nodes in depth-first order. Node j is an ancestor of node i, or i itself, if j <= i < ends[j]."""

    ids: list[int]
    depths: list[int]
    """the position of each node in its texts"""
    ends: list[int]
    """one past the last descendant of each node"""
    nodes: list[int]
    """the node of each requested token"""

    @property
    def is_chain(self) -> bool:
        """Whether the nodes are one causal text."""
        return not self.depths or self.depths[-1] == len(self.depths) - 1

    def padded(self, length: int) -> TokenTree:
        """The tree padded to `length` nodes with extra roots, which see only themselves."""
        extra = range(len(self.ids), length)
        zeros = [0] * len(extra)
        return TokenTree(self.ids + zeros, self.depths + zeros, self.ends + [node + 1 for node in extra], self.nodes)


def build_token_tree(ids: Sequence[int], segments: Sequence[tuple[int, int]], needed: Sequence[int]) -> TokenTree:
    """The tree of a row of causal texts. `needed`: indices of the tokens whose hidden states will be used."""
    previous = _previous_tokens(segments)
    numbers: dict[tuple[int, int], int] = {}  # (number of the parent, token id) -> number, in order of appearance
    number_of = {NO_PARENT: NO_PARENT}
    for token in with_ancestors(segments, needed):
        number_of[token] = numbers.setdefault((number_of[previous[token]], ids[token]), len(numbers))
    places, tree = _in_depth_first_order(list(numbers))
    return tree._replace(nodes=[places[number_of[token]] for token in needed])


def with_ancestors(segments: Sequence[tuple[int, int]], needed: Sequence[int]) -> list[int]:
    """The ascending indices of these tokens of a row, and of all that they attend to."""
    previous, kept = _previous_tokens(segments), set[int]()
    for token in needed:
        while token != NO_PARENT and token not in kept:
            kept.add(token)
            token = previous[token]
    return sorted(kept)


def _previous_tokens(segments: Sequence[tuple[int, int]]) -> list[int]:
    """For each token of a row, the index of the one before it in its text."""
    previous: list[int] = []
    text: list[int] = []
    for prefix, length in segments:
        if not length:  # a fork
            del text[prefix:]
            continue
        if prefix >= 0:
            text = []
        tokens = range(len(previous), len(previous) + length)
        previous += [text[-1] if text else NO_PARENT, *tokens[:-1]]
        text += tokens
    return previous


def _in_depth_first_order(nodes: list[tuple[int, int]]) -> tuple[list[int], TokenTree]:
    """(new index of each node, tree). `nodes`: (parent, token id), with parents before their children."""
    count = len(nodes)
    sizes = [1] * (count + 1)  # the extra item stands for NO_PARENT
    for node in reversed(range(count)):
        sizes[nodes[node][0]] += sizes[node]
    places, free = [0] * count, [0] * (count + 1)
    tree = TokenTree([0] * count, [0] * count, [0] * count, [])
    for node, (parent, token_id) in enumerate(nodes):
        place = places[node] = free[parent]
        free[parent], free[node] = place + sizes[node], place + 1
        tree.ids[place], tree.ends[place] = token_id, place + sizes[node]
        tree.depths[place] = 0 if parent == NO_PARENT else tree.depths[places[parent]] + 1
    return places, tree
