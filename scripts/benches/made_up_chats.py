"""Chats whose answers are right or wrong: a shop's orders, to be written down in the shop's own way.

An answer copies two things from the order, and names the shelf of the article, which only the training chats tell.
"""

from __future__ import annotations

import itertools
import random

Chat = list[dict[str, str]]

PEOPLE = "Ada Ben Clara Dan Eve Finn Grace Hal Ida Jon Kate Leo Mia Nick Olga Paul".split()
ARTICLES = (
    "pens cups hats lamps chairs books shoes clocks knives plates towels ropes nails maps drums coats bags keys bells "
    "rings boxes cards forks flags"
).split()
NUMBERS = "two three four five six seven eight nine".split()
WORDINGS = ("{0} wants {1} {2}.", "Send {1} {2} to {0}.", "{0} has ordered {1} {2}.")
SHELVES = "ABCDEF"


def make_chats(count: int, seed: int) -> list[Chat]:
    """So many chats, no two of them about the same order."""
    rng = random.Random(seed)
    shelf = {article: rng.choice(SHELVES) for article in ARTICLES}
    return [
        [
            {"role": "system", "content": "Shop"},
            {"role": "user", "content": rng.choice(WORDINGS).format(person, number, article)},
            {"role": "assistant", "content": f"{person}: {NUMBERS.index(number) + 2} {article} {shelf[article]}"},
        ]
        for person, number, article in rng.sample(list(itertools.product(PEOPLE, NUMBERS, ARTICLES)), count)
    ]
