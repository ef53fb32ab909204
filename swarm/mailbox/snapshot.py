"""The index of a mailbox: which files it holds, signed by the member who wrote it, and encrypted like the files.

    checkpoint/*, best/*, notes/*   a bundle (store/model_bundle.py) and the objects that it lists
    model/*                         a model from a folder (base_files.py)
    text/*                          the shared text

The index names each piece by its hash (mailbox/remote_store.py), so the signature covers all files.
"""

from typing import Annotated

from pydantic import Field

from swarm.averaging.state.control import Amendment
from swarm.config import MAX_RUN_CONFIG_BYTES, RunConfig, run_from_json
from swarm.errors import BadMessage, ConfigError
from swarm.mailbox.remote_store import RunCipher, SealedFile
from swarm.network.access.membership import Membership
from swarm.network.access.tickets import MAX_WORD_CHARACTERS, PEERS, decode
from swarm.network.wire.keys import Keypair, verify
from swarm.network.wire.records import Strict
from swarm.store.model_offer import SnapshotFileName, StateProgress

_SIGNATURE_BYTES = 64
MAX_SNAPSHOT_FILES = 10_000


class RunSnapshot(Strict):
    ticket: Annotated[str, Field(max_length=MAX_WORD_CHARACTERS)]
    """The ticket of the member who has signed it"""
    config: Annotated[str, Field(max_length=MAX_RUN_CONFIG_BYTES)]
    amendment: Amendment | None = None
    is_withdrawn: bool = False
    """Whether the owner has deleted the run, so members deposit nothing more"""
    progress: StateProgress
    files: Annotated[dict[SnapshotFileName, SealedFile], Field(max_length=MAX_SNAPSHOT_FILES)]

    @property
    def signer(self) -> str:
        return decode(self.ticket)[0].holder

    def run(self, run_id: str) -> RunConfig:
        """Read the run config of the snapshot. Raises ConfigError if the config is not that of this run."""
        return run_from_json(self.config.encode(), run_id=run_id)

    def group(self, name: str) -> dict[str, SealedFile]:
        """The files of one group, by their names in it."""
        return {key.partition("/")[2]: file for key, file in self.files.items() if key.startswith(f"{name}/")}

    def seal(self, cipher: RunCipher, keypair: Keypair) -> bytes:
        document = self.model_dump_json().encode()
        return cipher.seal(keypair.sign(_signed(document)) + document)

    @classmethod
    def unseal(cls, sealed: bytes, cipher: RunCipher, members: Membership) -> RunSnapshot:
        """Decrypt and verify a snapshot. Raises BadMessage unless a current member has signed it, and it belongs to
        this run."""
        content = cipher.unseal(sealed)
        signature = content[:_SIGNATURE_BYTES]
        document = content[_SIGNATURE_BYTES:]
        try:
            snapshot = cls.model_validate_json(document)
            run = snapshot.run(cipher.run_id)
        except ValueError, ConfigError:
            raise BadMessage("its content is malformed, or belongs to another run") from None
        if decode(snapshot.ticket)[0].chain not in PEERS or not verify(snapshot.signer, _signed(document), signature):
            raise BadMessage("its content is not signed by a member")
        if reason := members.admit(snapshot.signer, snapshot.ticket):
            raise BadMessage("its content comes from a peer that is not a member", why=reason)
        if snapshot.amendment is not None:
            snapshot.amendment.check(run)
        return snapshot


def _signed(document: bytes) -> bytes:
    return b"swarm mailbox\0" + document
