"""The index of a mailbox: which files it holds, signed by the member who wrote it, and encrypted like the files.

    sealed = nonce (12 bytes) | AES-GCM(content, with the run id as associated data)
    index  = sealed(signature | JSON)

The nonce is a keyed hash of the content, so an interrupted upload makes the same pieces again.
The index names each piece by the hash of its sealed bytes, so the signature covers all files.
"""

import hmac
from typing import Annotated

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from pydantic import AfterValidator, Field

from swarm.averaging.state.control import Amendment
from swarm.config import RunConfig, run_from_json
from swarm.errors import BadMessage, ConfigError
from swarm.host.remote_paths import is_file_name
from swarm.network.access.membership import Membership
from swarm.network.access.tickets import MAX_WORD_CHARACTERS, PEERS, decode
from swarm.network.mailbox.server import PieceId
from swarm.network.mailbox.store import MAX_PIECES, PIECE_BYTES
from swarm.network.wire.keys import Keypair, verify
from swarm.network.wire.records import Digest, Strict, TokenCount

_NONCE_BYTES, _TAG_BYTES, _SIGNATURE_BYTES = 12, 16, 64
SEAL_BYTES = _NONCE_BYTES + _TAG_BYTES
PLAIN_PIECE_BYTES = PIECE_BYTES - SEAL_BYTES
MAX_SNAPSHOT_FILES = 10_000
SNAPSHOT_FILE_NAME = r"^[a-z]{1,20}/[a-z0-9][a-z0-9.-]{0,99}$"


def _check_components(name: str) -> str:
    if not all(map(is_file_name, name.split("/"))):
        raise ValueError("a reserved file name")
    return name


SnapshotFileName = Annotated[str, Field(pattern=SNAPSHOT_FILE_NAME), AfterValidator(_check_components)]
"""a group and a file name, which cannot lead out of a folder"""


class WrongRunKey(BadMessage):
    pass


class StateProgress(Strict):
    """How far a state is."""

    rollback: Annotated[int, Field(ge=0, le=2**40)] = 0
    """number of the newest rollback that it includes"""
    tokens: TokenCount = 0
    """mean of its fragments"""

    def is_ahead_of(self, other: StateProgress | None) -> bool:
        """A history without the owner's last rollback has training that was discarded, however long it is."""
        return other is None or (self.rollback, self.tokens) > (other.rollback, other.tokens)


class SnapshotFile(Strict):
    size: Annotated[int, Field(ge=0, le=MAX_PIECES * PLAIN_PIECE_BYTES)]
    sha256: Digest
    pieces: Annotated[list[PieceId], Field(max_length=MAX_PIECES)]


class RunSnapshot(Strict):
    ticket: Annotated[str, Field(max_length=MAX_WORD_CHARACTERS)]
    """of the member who has signed it"""
    config: Annotated[str, Field(max_length=16_000)]
    amendment: Amendment | None = None
    is_withdrawn: bool = False
    """the owner has deleted the run, so members deposit nothing more"""
    progress: StateProgress
    files: Annotated[dict[SnapshotFileName, SnapshotFile], Field(max_length=MAX_SNAPSHOT_FILES)]

    @property
    def signer(self) -> str:
        return decode(self.ticket)[0].holder

    def run(self, run_id: str) -> RunConfig:
        """Raises ConfigError if the config is not that of this run."""
        return run_from_json(self.config.encode(), run_id=run_id)

    def group(self, name: str) -> dict[str, SnapshotFile]:
        """The files of one group, by their names in it."""
        return {key.partition("/")[2]: file for key, file in self.files.items() if key.startswith(f"{name}/")}


class RunCipher:
    def __init__(self, key: bytes, run_id: str) -> None:
        self._aes, self._run_id = AESGCM(key), run_id
        self._nonce_key = hmac.digest(key, b"swarm mailbox nonce\0" + run_id.encode(), "sha256")

    def seal(self, content: bytes) -> bytes:
        nonce = hmac.digest(self._nonce_key, content, "sha256")[:_NONCE_BYTES]
        return nonce + self._aes.encrypt(nonce, content, self._run_id.encode())

    def unseal(self, sealed: bytes) -> bytes:
        """Raises WrongRunKey."""
        try:
            return self._aes.decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], self._run_id.encode())
        except InvalidTag, ValueError:
            raise WrongRunKey("its content is damaged, or encrypted with another key") from None

    def seal_index(self, snapshot: RunSnapshot, keypair: Keypair) -> bytes:
        document = snapshot.model_dump_json().encode()
        return self.seal(keypair.sign(_signed(document)) + document)

    def unseal_index(self, sealed: bytes, members: Membership) -> RunSnapshot:
        """Raises BadMessage unless a current member has signed it, and it belongs to this run."""
        content = self.unseal(sealed)
        signature, document = content[:_SIGNATURE_BYTES], content[_SIGNATURE_BYTES:]
        try:
            snapshot = RunSnapshot.model_validate_json(document)
            run = snapshot.run(self._run_id)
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
