"""The key with which the members of a private run encrypt what they leave in a mailbox.

The owner derives it from its identity. It is the first half of the secret in every invitation, so a friend can read the
mailbox without having met a peer of the run. The second half is random, and keeps the invitation as strong as Ed25519
is against other members. The key is not derived from the run config, because every export contains that.
"""

import hashlib
import secrets

from swarm.config import RunConfig
from swarm.home.run_store import RunStore
from swarm.network.wire.keys import Keypair

RUN_KEY_BYTES = 16
_NO_KEY = bytes(RUN_KEY_BYTES)


def can_use_mailbox(run: RunConfig) -> bool:
    """Whether the run can have a mailbox. In an open run anybody could replace the state that the others continue
    from."""
    return run.is_private and run.invitations_have_key


def load_run_key(store: RunStore, keypair: Keypair, *, owner: str | None) -> bytes | None:
    """The key of the run's mailbox, or None if this peer has none."""
    if keypair.peer_id == owner:  # Ed25519 signatures are deterministic, and this one is never sent
        return hashlib.sha256(keypair.sign(b"swarm mailbox key\0" + store.run_id.encode())).digest()[:RUN_KEY_BYTES]
    key = store.mailbox_key.read(bytes)
    return key if key and len(key) == RUN_KEY_BYTES else None


def invitation_secret(run: RunConfig, store: RunStore, keypair: Keypair) -> bytes:
    """The private key of a new invitation."""
    if run.access is None or not can_use_mailbox(run):
        return secrets.token_bytes(2 * RUN_KEY_BYTES)
    return (load_run_key(store, keypair, owner=run.access.owner) or _NO_KEY) + secrets.token_bytes(RUN_KEY_BYTES)


def save_run_key(store: RunStore, secret: bytes) -> None:
    """Keep the key in the secret of an invitation. Raises HomeError."""
    if secret and not secret.startswith(_NO_KEY):
        store.mailbox_key.write(secret[:RUN_KEY_BYTES])


def deputy_of(owner: Keypair) -> Keypair:
    """The identity of commands while the owner's peer is in another run, since an identity has one link to a peer."""
    return Keypair(hashlib.sha256(owner.sign(b"swarm deputy key\0")).digest())
