"""swarm identity: save your peer's identity to a file, and restore it on a new machine or after reinstalling.

    swarm identity export me.json
    swarm identity import me.json

The file has the secret key of your peer and its tickets for runs that only invited people can enter. Anyone who has it
can act as you: keep it like a password. Two machines must not run with it at the same time, since others could not tell
them apart.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from swarm.errors import BadMessage, ConfigError
from swarm.host.program import CommandParser, guarded
lazy from swarm.home.home import Home
lazy from swarm.home.run_store import RunStore
lazy from swarm.home.saved_run import stored_run_ids
lazy from swarm.host.files import atomic_write
lazy from swarm.network.access.tickets import Ticket, decode
lazy from swarm.network.wire.keys import Keypair
lazy from swarm.peer.invitations.access_file import load_access, ticket_file

IDENTITY_VERSION = 1
MAX_IDENTITY_BYTES = 1_000_000
ADVICE = "Anyone with this file can act as you: keep it like a password. Never run two machines with it at once."


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: export_identity(options) if options.action == "export" else import_identity(options))


def export_identity(options: argparse.Namespace) -> int:
    home = Home.open(options.home, exclusive=False)
    key = home.key_bytes()
    peer_id = Keypair(key).peer_id
    file = options.file.expanduser().absolute()
    if file.exists() and not options.force:
        raise ConfigError(f"{file} exists", do="choose another name, or replace it with --force")
    stores = [RunStore.of(home.path, run_id) for run_id in stored_run_ids(home.path)]
    tickets = [load_access(store).ticket for store in stores if store.access.exists()]
    document = {
        "swarm_identity": IDENTITY_VERSION,
        "peer_id": peer_id,
        "key": key.hex(),
        "last_run_id": home.last_run_id,
        "tickets": [ticket for ticket in tickets if ticket],
    }
    atomic_write(file, json.dumps(document, indent=1).encode())
    print(f"{peer_id} is saved in {file}")
    print(ADVICE, file=sys.stderr)
    return 0


def import_identity(options: argparse.Namespace) -> int:
    peer_id, key, last_run_id, tickets = read_identity(options.file)
    with Home.open(options.home) as home:
        if (home.path / "identity.key").exists() and not options.force and home.key_bytes() != key:
            raise ConfigError(
                f"{home.path} already has another identity",
                why="it would be lost",
                do="save it with swarm identity export, then use --force; or choose another folder: --home DIR",
            )
        files = {path: content for ticket in tickets for path, content in ticket_file(home, ticket).items()}
        home.replace_key(key, files, last_run_id if last_run_id in [one.run_id for one in tickets] else None)
        print(f"{home.path} now has the identity {peer_id}")
    print(ADVICE, file=sys.stderr)
    return 0


def read_identity(file: Path) -> tuple[str, bytes, str, list[Ticket]]:
    """(peer id, key, last run, tickets). Raises ConfigError."""
    try:
        with file.expanduser().open("rb") as opened:
            document = json.loads(opened.read(MAX_IDENTITY_BYTES))
        key = bytes.fromhex(document["key"])
        tickets = [decode(word)[0] for word in document["tickets"]]
        if document["swarm_identity"] != IDENTITY_VERSION or Keypair(key).peer_id != document["peer_id"]:
            raise ValueError("it has another version, or was modified")
        return document["peer_id"], key, str(document["last_run_id"]), tickets
    except OSError as error:
        raise ConfigError(f"cannot read {file}", why=str(error.strerror or error), do="check the path") from None
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError, BadMessage) as error:
        why = f"{type(error).__name__}: {error}"[:200]
        raise ConfigError(f"{file} is not an identity file", why=why, do="use one from swarm identity export") from None


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("identity", __doc__)
    parser.add_argument("action", choices=("export", "import"), help="save it to the file, or restore it from there")
    parser.add_argument("file", type=Path, metavar="FILE", help="keep it where only you can read it")
    parser.add_argument("--force", action="store_true", help="replace the file, or the identity in the home folder")
    parser.add_home()
    return parser
