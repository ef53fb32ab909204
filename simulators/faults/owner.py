"""The owner of a simulated run: signs amendments into its peer's disk, as `swarm run` does."""

import random

from simulators.faults.harm import Broken
from simulators.faults.peer import Disk
from swarm.averaging.state.control import NO_CHANGES, Changes, sign_amendment
from swarm.averaging.state.global_state import GlobalState
from swarm.config import RunConfig
from swarm.network.wire.keys import Keypair


class Owner:
    def __init__(self, run: RunConfig, key: Keypair, disk: Disk, rng: random.Random) -> None:
        self._run, self._key, self._disk, self._rng = run, key, disk, rng
        self.signed: dict[int, Changes] = {}
        """by their numbers"""
        self._targets: dict[int, dict[int, GlobalState]] = {}
        """number of a rollback -> the states to which it returns"""

    @property
    def changes(self) -> Changes:
        return self.signed.get(len(self.signed), NO_CHANGES)

    def amend(self, kind: str) -> None:
        """`kind`: see `Amend`. Without a checkpoint there is no rollback."""
        number, disk = len(self.signed) + 1, self._disk
        digests = disk.amendment.rollback_digests if disk.amendment else []
        update: dict[str, object] = {"number": number}
        if kind == "rollback":
            if not disk.checkpoints:
                return
            disk.earlier_states = self._targets[number] = self._rng.choice(disk.checkpoints)
            digests = [state.digest for _, state in sorted(disk.earlier_states.items())]
            update |= {"rollback_number": number, "rollback_version": disk.earlier_states[0].version}
        elif kind == "set":
            update |= {"learning_rate": self._rng.uniform(1, 10), "total_tokens": 10**12 + number, "is_stopped": False}
        else:
            update |= {"is_stopped": True}
        self.signed[number] = self.changes.model_copy(update=update)
        disk.amendment = sign_amendment(self._key, self._run, self.signed[number], digests)

    def check_step(self, base: GlobalState, state: GlobalState) -> None:
        """A commit has made `state` of `base`. Raises Broken."""
        before, changes = base.control.changes, state.control.changes
        if changes == before:
            return
        if self.signed.get(changes.number) != changes or changes.number <= before.number:
            raise Broken(f"version {state.version} has an amendment that is replayed, or was never signed")
        if changes.rollback_number > before.rollback_number:
            target = self._targets[changes.rollback_number][state.fragment]
            if not state.weights[:].equal(target.weights[:]):
                raise Broken(f"version {state.version} does not have the weights of version {target.version}")
