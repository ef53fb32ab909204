"""What happens to the people of a run, as plain data. Person 0 is the owner."""

import random
from dataclasses import dataclass

ABSENCES = ("ctrl-c", "kill", "suspend", "split", "new-address", "shift")
"""In `split` and `shift` the person trains apart from the others: at the same time, or with `--alone` after all
have left."""


@dataclass(frozen=True)
class Absence:
    kind: str
    person: int
    start: float
    """Share of the run at which it begins"""
    length: float
    """Share of the run that is trained meanwhile. With 1, the others complete the run"""

    def __str__(self) -> str:
        until = "the end" if self.start + self.length >= 1 else f"{self.start + self.length:.0%}"
        return f"{self.kind} of {f'friend {self.person}' if self.person else 'the owner'} {self.start:.0%} to {until}"


@dataclass(frozen=True)
class Story:
    people: int
    absences: tuple[Absence, ...] = ()
    late_join: float = 0.0
    """Share of the run after which the last friend joins"""
    owner_leaves_early: bool = False
    """The owner stops as soon as the invitations are sent, before any friend has the text"""
    has_stages: bool = False
    """The owner and the first friend hold half of the model each"""

    def undisturbed(self) -> Story:
        """The same people, who stay online from the start to the end."""
        return Story(self.people, has_stages=self.has_stages)

    def __str__(self) -> str:
        parts = {
            f"{self.people} people" if self.people > 1 else "alone": True,
            "stages": self.has_stages,
            "owner leaves early": self.owner_leaves_early,
            f"late join at {self.late_join:.0%}": bool(self.late_join),
        }
        return ", ".join([*(text for text, applies in parts.items() if applies), *map(str, self.absences)])


NAMED_STORIES = {
    "long-split": Story(2, (Absence("split", 1, 0.1, 0.5),)),
    "owner-away": Story(2, (Absence("ctrl-c", 0, 0.2, 1.0),)),
    "owner-trains-apart": Story(2, (Absence("shift", 0, 0.1, 1.0),)),
    "shift": Story(2, (Absence("shift", 1, 0.15, 0.3),)),
    "stages": Story(2, (Absence("ctrl-c", 0, 0.4, 0.1),), has_stages=True),
}


def draw_story(seed: int) -> Story:
    """Consecutive seeds cycle through the kinds of absences, so that a few stories cover all of them."""
    rng = random.Random(seed)
    people, has_stages = rng.choice((2, 2, 3, 3, 4)), seed % 5 == 4
    absences, start = [], rng.uniform(0.05, 0.3)
    for kind in [ABSENCES[seed % len(ABSENCES)], *rng.sample(ABSENCES, rng.randint(0, 2))]:
        if start < 0.9:
            length = 1.0 if rng.random() < 0.25 else rng.uniform(0.1, 0.5)
            absences.append(Absence(kind, rng.choice((0, rng.randrange(people))), round(start, 2), round(length, 2)))
            start += length + rng.uniform(0.05, 0.2)
    is_late = people > 2 and rng.random() < 0.5
    return Story(
        people,
        tuple(absences),
        late_join=round(rng.uniform(0.3, 0.9), 2) if is_late else 0.0,
        owner_leaves_early=seed % 7 == 3,
        has_stages=has_stages,
    )
