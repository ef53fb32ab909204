"""The group of a home folder's owner, stored in `group/`.

Commands write `removed.txt` while the peer runs, and `members.json` only while it announces no run, so neither needs a
lock.
"""

import dataclasses
import secrets
import time
from collections.abc import Iterable
from pathlib import Path

from swarm.config import PeerConfig
from swarm.errors import BadMessage, HomeError, one_line
from swarm.groups.letters import GROUP_ID, MAX_MEMBERS, Card, Serial
from swarm.home.home import GROUP_FOLDER
from swarm.home.run_store import RunStore
from swarm.host.files import atomic_write
from swarm.network.access.tickets import Ticket, decode, encode
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import PeerIdText, Strict

REMOVED_FROM_GROUP = "its owner has removed you from the group"


class GroupRoster(Strict):
    cards: dict[PeerIdText, Card] = {}
    """The cards of everyone who was ever admitted"""
    number: Serial = 0
    """The number of the newest letters"""
    run_id: str = ""
    """The run that they name, or an empty string if that is unknown"""

    def with_new_letters(self, run_id: str) -> GroupRoster:
        return self.model_copy(update={"number": max(self.number + 1, time.time_ns() // 10**6), "run_id": run_id})


def read_stored[Stored: Strict](file: Path, model: type[Stored], *, do: str) -> Stored | None:
    """Read a JSON file as `model`. None if there is no such file. Raises HomeError, with the advice `do`, if it is
    damaged."""
    try:
        return model.model_validate_json(file.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise HomeError(f"{file} is damaged", why=one_line(error)[:200], do=do) from None


class OwnedGroup:
    """Methods raise HomeError."""

    def __init__(self, home: Path) -> None:
        self.folder = home.expanduser() / GROUP_FOLDER

    def exists(self) -> bool:
        return self.folder.is_dir()

    def invite(self, owner: Keypair, *, until: float, uses: int) -> str:
        """A new invitation, as a ticket with its secret. The first one creates the group."""
        try:
            self.folder.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise HomeError(f"cannot create {self.folder}", why=one_line(error)) from None
        secret = secrets.token_bytes(32)
        root = Ticket(run_id=GROUP_ID, owner=owner.peer_id)
        return encode(root.grant(owner, "member", Keypair(secret).peer_id, date=until, uses=uses), secret)

    def roster(self) -> GroupRoster:
        do = "delete it; members are admitted again when they are online"
        return read_stored(self.folder / "members.json", GroupRoster, do=do) or GroupRoster()

    def save_roster(self, roster: GroupRoster) -> None:
        atomic_write(self.folder / "members.json", roster.model_dump_json().encode())

    def removed(self) -> list[str]:
        """Ids of removed members and of withdrawn invitations."""
        return self._words("removed.txt")

    def remove(self, key: str) -> None:
        atomic_write(self.folder / "removed.txt", "\n".join(dict.fromkeys([*self.removed(), key])).encode())

    def rendezvous(self) -> list[str]:
        """Addresses of the rendezvous peers at which members may wait, the newest first."""
        return self._words(RunStore.rendezvous.path.name)

    def remember_rendezvous(self, maddrs: Iterable[str]) -> None:
        """Store the addresses of rendezvous peers. Earlier ones are kept, so that members who wait there learn of the
        change."""
        if (merged := list(dict.fromkeys([*maddrs, *self.rendezvous()]))[:6]) != self.rendezvous():
            atomic_write(self.folder / RunStore.rendezvous.path.name, "\n".join(merged).encode())

    def _words(self, name: str) -> list[str]:
        try:
            return (self.folder / name).read_text(encoding="ascii").split()
        except FileNotFoundError:
            return []
        except (OSError, ValueError) as error:
            raise HomeError(f"cannot read {self.folder / name}", why=one_line(error)) from None


def refusal_of(ticket: Ticket, roster: GroupRoster, removed: Iterable[str]) -> str:
    """Why the holder of this verified ticket is not a member; empty if it is one, or may become one."""
    invitation = ticket.grants[0]
    gone = set(removed)
    if ticket.holder in gone:
        return REMOVED_FROM_GROUP
    if ticket.holder in roster.cards:
        return ""
    users = {member for member, card in roster.cards.items() if decode(card.ticket)[0].grants[0].key == invitation.key}
    if invitation.key in gone or users & gone:  # a removed member must not return under another identity
        return "your invitation was withdrawn"
    if len(users) >= invitation.uses:
        return f"your invitation was for {invitation.uses}, and others have used it"
    if len(roster.cards.keys() - gone) >= MAX_MEMBERS:
        return f"the group is full: it has {MAX_MEMBERS} members"
    try:
        ticket.check_dates(time.time())
    except BadMessage as error:
        return error.summary
    return ""


def with_group_rendezvous(config: PeerConfig) -> PeerConfig:
    """A new run for the group uses the group's rendezvous peer, unless the command names one."""
    if not config.new_swarm or config.rendezvous or config.no_group:
        return config
    maddrs = OwnedGroup(Path(config.home)).rendezvous()
    newest = [maddr for maddr in maddrs if maddr.rpartition("/")[2] == maddrs[0].rpartition("/")[2]]
    return dataclasses.replace(config, rendezvous=newest)
