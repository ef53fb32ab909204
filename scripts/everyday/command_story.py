"""What an owner types in the morning, after a friend has trained through the night, as plain data."""

import random
from dataclasses import dataclass

STEERING_COMMANDS = ("stop", "set", "add-text", "export")
LAST_COMMANDS = ("remove", "delete", "next-run", "continue")
"""After these, the two people do not meet in the first run again"""
COMMANDS = (*STEERING_COMMANDS, *LAST_COMMANDS)


@dataclass(frozen=True)
class CommandStory:
    commands: tuple[str, ...]
    night: float = 1.0
    """Share of the run that the friend reaches without the owner"""
    friend_is_online: bool = False
    """While the owner types the commands"""
    has_group: bool = False
    has_mailbox: bool = False
    small_peers: int = 0
    """How many people, the owner first, have memory for only half of the model. Their stages form automatically"""

    def __str__(self) -> str:
        parts = {
            "group": self.has_group,
            "mailbox": self.has_mailbox,
            "small owner": self.small_peers == 1,
            "two stages": self.small_peers == 2,
            f"night until {self.night:.0%}": self.small_peers < 2,
            f"friend {'online' if self.friend_is_online else 'offline'}": True,
        }
        return ", ".join([*(text for text, applies in parts.items() if applies), " then ".join(self.commands)])


NAMED_COMMAND_STORIES = {
    "late-stop": CommandStory(("stop",)),
    "deleted-run": CommandStory(("delete",), night=0.6, has_group=True, has_mailbox=True),
    "next-run": CommandStory(("next-run",), friend_is_online=True, has_group=True),
}


def draw_command_story(seed: int) -> CommandStory:
    """Consecutive seeds cycle through the commands, so that a few stories cover all of them."""
    rng, last = random.Random(seed), COMMANDS[seed % len(COMMANDS)]
    earlier = rng.sample([one for one in STEERING_COMMANDS if one != last], rng.randint(0, 1))
    return CommandStory(
        (*earlier, last),
        night=rng.choice((0.6, 1.0)),
        friend_is_online=rng.random() < 0.4,
        has_group=rng.random() < 0.5,
        has_mailbox=rng.random() < 0.5,
        small_peers=rng.choice((0, 0, 0, 0, 1, 2)),
    )
