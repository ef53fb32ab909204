"""Builds a stage of a run with adapters without ever having its frozen base in main memory as a whole.

Each fragment comes from the first of these that has it: what peers have sent, the cache of the home folder, or the
run's source. Files are read a tensor at a time, and a source is read and quantized a few blocks at a time. Each part
goes to the device before the next one is read. Every fragment is checked against its digest.
"""

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open

from swarm.config import RunConfig
from swarm.errors import ConfigError, StateError
from swarm.host import operations
from swarm.host.hardware.device import is_single_threaded
from swarm.model.base.received_base import wire_dtype
from swarm.model.base.tables import have_equal_values, table_names
from swarm.model.fragments import FragmentSpec, block_of_each, frozen_counts, small_groups
from swarm.model.lora import base_digest, frozen_tensors, use_kernel_layout
from swarm.model.model_builder import CausalModel
from swarm.model.stage import Stage
from swarm.model.stage_builder import build_stage, build_stage_on_base, join_stages, read_buffers
from swarm.model.tensors import named_tensors
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint
from swarm.store.inputs import base_file, is_received
from swarm.train.base_cache import BaseCache, source_key
from swarm.train.memory.base_placement import stream_layers, streamed_names

SOURCE_VALUES_AT_ONCE = 2**27
"""The number of weights that are read from the source together, unless one block has more"""
MIN_CACHED_WEIGHTS = 2**24
"""A smaller model is quantized within a fraction of a second"""

Tensors = dict[str, torch.Tensor]


class BaseLoader:
    """Loads consecutive fragments once.

    `weights_from`: the folder of the model, or that of what peers have sent. `streamed_layers`: this many stay in main
    memory (base_placement.py)."""

    def __init__(
        self,
        run: RunConfig,
        skeleton: CausalModel,
        *,
        weights_from: str | None,
        device: torch.device,
        cache: BaseCache | None,
        streamed_layers: int = 0,
    ) -> None:
        assert run.model.lora is not None
        self._run = run
        self._device = device
        self._skeleton = skeleton
        self._received = Path(weights_from) if weights_from is not None and is_received(weights_from) else None
        self._folder = weights_from if self._received is None else None
        self._frozen = dict(frozen_tensors(skeleton))
        self._block_of = block_of_each(skeleton)
        self._counts = frozen_counts(skeleton)
        self._tables = table_names(skeleton)
        self._embedding: torch.Tensor | None = None
        self._cache = cache
        self._streamed_layers = streamed_layers
        self._streamed = streamed_names(skeleton, streamed_layers)
        is_slow = run.model.lora.base == "nf4" or bool(run.model.lora.correction_rank)
        is_slow &= sum(self._counts.values()) >= MIN_CACHED_WEIGHTS
        # only the training thread may use Apple's GPU, so newcomers get the base from a file (model_sharing.py)
        self._stores = is_slow or (is_single_threaded(device) and run.model.source is None)
        self.digests: dict[int, str] = {}
        """Digests of the loaded fragments"""

    def load(self, fragments: Sequence[FragmentSpec]) -> Stage:
        """Build the stage of these fragments, with the frozen tensors on the device and the adapters on the CPU.

        Raises ConfigError for another base than the run's, StateError for a damaged file from peers, and the errors of
        `build_stage`."""
        values: Tensors = {}
        stored = ((fragment, self._read_stored(fragment)) for fragment in fragments)
        for is_stored, group in itertools.groupby(stored, key=lambda pair: bool(pair[1])):
            if is_stored:  # one stage for all of them, since a skeleton takes longer than reading a fragment
                specs, bases = zip(*group, strict=True)
                base = {name: tensor for one in bases for name, tensor in one.items()}
                stage = build_stage_on_base(self._run, _blocks(specs), base)
                read_buffers(self._run, stage, weights_from=self._folder)
                values |= dict(named_tensors(stage.model))
            else:
                source = None if self._folder else self._run.model.source
                if source is not None and len(fragments) == self._run.fragments and not values:
                    SafetensorsCheckpoint(source, revision=self._run.model.revision).download()
                for together in small_groups(self._skeleton, [fragment for fragment, _ in group]):
                    values |= self._read_source(together)
        whole = join_stages(self._run, _blocks(fragments), values)
        use_kernel_layout(whole.model, self._device)
        if self._streamed_layers:
            stream_layers(whole.model, self._streamed_layers, self._device)
        return whole

    def _read_stored(self, fragment: FragmentSpec) -> Tensors:
        """The fragment's frozen tensors from a file in the home folder; empty if there is none."""
        run = self._run
        index = fragment.index
        if self._received is not None and run.shares_base and (file := base_file(self._received, run, index)).is_file():
            if tensors := self._read_intact(file, fragment, run.base_digests[index]):
                return tensors
            if run.model.source is None:
                do = "start your peer while another one is online, which sends the damaged part. Or delete the file, "
                raise StateError(f"{file} is damaged", do=f"{do}and give the original model with --base DIR")
        if self._cache is None or (found := self._find_cached(self._cache, fragment)) is None:
            return {}
        file, digest = found
        if tensors := self._read_intact(file, fragment, digest):
            self._cache.mark_used(file)
        else:
            self._cache.discard(file)
        return tensors

    def _find_cached(self, cache: BaseCache, fragment: FragmentSpec) -> tuple[Path, str] | None:
        if self._run.base_digests:
            return cache.find(digest=self._run.base_digests[fragment.index])
        key = source_key(self._run, self._folder, self._layout(fragment)) if self._stores else None
        return None if key is None else cache.find(source=key)

    def _read_intact(self, file: Path, fragment: FragmentSpec, digest: str) -> Tensors:
        """Empty if the file does not have this digest."""
        with contextlib.suppress(OSError, SafetensorError), safe_open(file, framework="pt", backend="pread") as opened:
            tensors = {name: self._place(name, opened.get_tensor(name)) for name in self._layout(fragment)}
            if base_digest(tensors.items()) == digest:
                self._accept(fragment, digest)
                return tensors
        if fragment.blocks[0] == 0:
            self._embedding = None
        return {}

    def _read_source(self, fragments: Sequence[FragmentSpec]) -> Tensors:
        """All tensors of the stage of these fragments."""
        values = Tensors()
        is_cached = self._cache is not None and self._stores
        keys = [source_key(self._run, self._folder, self._layout(one)) if is_cached else None for one in fragments]
        for blocks in self._portions(_blocks(fragments)):
            for name, tensor in named_tensors(build_stage(self._run, blocks, weights_from=self._folder).model):
                if name in self._frozen and self._block_of[name] in range(*_blocks(fragments)):
                    tensor.data = self._place(name, tensor.data)
                values[name] = tensor
        for fragment, key in zip(fragments, keys, strict=True):
            self._check_and_cache(fragment, values, key)
        return values

    def _check_and_cache(self, fragment: FragmentSpec, values: Tensors, key: str | None) -> None:
        layout = self._layout(fragment)
        digest = base_digest((name, values[name]) for name in layout)
        self._accept(fragment, digest)
        if self._cache is not None and key is not None:
            compact = {name: values[name].detach().to(wire_dtype(self._run, values[name])) for name in layout}
            self._cache.store(compact, digest=digest, source=key, keep=self._run.base_digests)

    def _portions(self, blocks: tuple[int, int]) -> Iterator[tuple[int, int]]:
        """Ranges of these blocks that are read together."""
        start, total = blocks[0], 0
        for block in range(*blocks):
            count = sum(count for name, count in self._counts.items() if self._block_of[name] == block)
            if total and total + count > SOURCE_VALUES_AT_ONCE:
                yield start, block
                start, total = block, 0
            total += count
        yield start, blocks[1]

    def _place(self, name: str, tensor: torch.Tensor) -> torch.Tensor:
        """A frozen tensor on the device, unless it is streamed. A head with the values of the embedding shares its
        memory."""
        embedding, lm_head = self._tables or ("", "")
        tensor = tensor.to(self._frozen[name].dtype)
        if name == lm_head and self._embedding is not None and have_equal_values(self._embedding, tensor):
            return self._embedding
        placed = tensor if name in self._streamed else tensor.to(self._device)
        if name == embedding:
            self._embedding = placed
        return placed

    def _layout(self, fragment: FragmentSpec) -> Tensors:
        return {name: like for name, like in self._frozen.items() if self._block_of[name] in range(*fragment.blocks)}

    def _accept(self, fragment: FragmentSpec, digest: str) -> None:
        index = fragment.index
        wanted = self._run.base_digests
        if wanted and wanted[index] != digest:
            if self._received is not None and self._run.model.source is None:  # the values were drawn at random
                raise ConfigError(
                    f"this peer lacks part {index + 1} of {len(wanted)} of the frozen base",
                    why="it is not on the hub, and no peer has sent it",
                    do="run your peer while one that has held these layers is online, or give the model: --base DIR",
                )
            raise ConfigError(
                f"the frozen base of fragment {index} does not match this run's adapters",
                why=f"its digest is {digest}, the run's {wanted[index]}",
                do="give the folder of the model that the run was made from (--base DIR), or get it from peers that "
                "hold this fragment (--base swarm)",
            )
        self.digests[index] = digest
        operations.advance(1, "fragments")


def _blocks(fragments: Sequence[FragmentSpec]) -> tuple[int, int]:
    return fragments[0].blocks[0], fragments[-1].blocks[1]
