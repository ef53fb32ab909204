"""The index of a mailbox: which files it holds, signed by the member who wrote it, and encrypted like the files.

    checkpoint/*, best/*, notes/*   a bundle (store/model_bundle.py) and the objects that it lists
    model/*                         a model from a folder (base_files.py)
    text/*                          the shared text

The index names each piece by its hash (mailbox/remote_store.py), so the signature covers all files.
"""

from typing import Annotated

from pydantic import AfterValidator, Field

from swarm.averaging.state.control import Amendment
from swarm.config import MAX_RUN_CONFIG_BYTES, RunConfig, run_from_json
from swarm.errors import BadMessage, ConfigError
from swarm.host.remote_paths import is_file_name
from swarm.mailbox.remote_store import RunCipher, SealedFile
from swarm.network.access.membership import Membership
from swarm.network.access.tickets import MAX_WORD_CHARACTERS, PEERS, decode
from swarm.network.wire.keys import Keypair, verify
from swarm.network.wire.records import Strict, TokenCount
from swarm.store.models import StoredModel

_SIGNATURE_BYTES = 64
MAX_SNAPSHOT_FILES = 10_000
SNAPSHOT_FILE_NAME = r"^[a-z]{1,20}/[a-z0-9][a-z0-9.-]{0,99}$"


def _check_components(name: str) -> str:
    if not all(map(is_file_name, name.split("/"))):
        raise ValueError("a reserved file name")
    return name


SnapshotFileName = Annotated[str, Field(pattern=SNAPSHOT_FILE_NAME), AfterValidator(_check_components)]
"""a group and a file name, which cannot lead out of a folder"""


class StateProgress(Strict):
    """How far a state is."""

    rollback: Annotated[int, Field(ge=0, le=2**40)] = 0
    """number of the newest rollback that it includes"""
    tokens: TokenCount = 0
    """mean of its fragments"""

    @classmethod
    def of(cls, model: StoredModel) -> StateProgress:
        rollback, tokens = model.rank
        return cls(rollback=rollback, tokens=tokens)

    @property
    def rank(self) -> tuple[int, int]:
        return self.rollback, self.tokens

    def is_ahead_of(self, other: StateProgress | None) -> bool:
        """Whether this state is further than another. A history without the owner's last rollback has training that was
        discarded, however long it is."""
        return other is None or self.rank > other.rank


class RunSnapshot(Strict):
    ticket: Annotated[str, Field(max_length=MAX_WORD_CHARACTERS)]
    """of the member who has signed it"""
    config: Annotated[str, Field(max_length=MAX_RUN_CONFIG_BYTES)]
    amendment: Amendment | None = None
    is_withdrawn: bool = False
    """the owner has deleted the run, so members deposit nothing more"""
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
        signature, document = content[:_SIGNATURE_BYTES], content[_SIGNATURE_BYTES:]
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
