"""Estimates the memory for reading weights outside of training: to load the model, and to validate it."""

from swarm.host.hardware.workload import StageSize, Workload

LOADER_BYTES = 100_000_000
"""The memory for the slices of weights that are being read and converted"""
PASS_TOKENS = 16_384
PASS_BYTES = 2**27
"""With `PASS_TOKENS`, this limits the hidden states that pass a layer before the next one is read"""
HEAD_SLICE_ROWS = 1_024
HEAD_TARGETS = 2_048
"""Targets that have the logits of a slice of the LM head at the same time"""


def loading_bytes(size: StageSize) -> int:
    """The main memory that loading needs in addition to the loaded tensors."""
    return size.loading_bytes + LOADER_BYTES if size.loading_bytes else min(LOADER_BYTES, 8 * size.num_parameters)


def pass_tokens(token_bytes: int) -> int:
    """The tokens that are validated together, layer by layer. `token_bytes`: the size of one hidden state."""
    return min(PASS_TOKENS, PASS_BYTES // token_bytes)


def validates_by_layer(*, offloads_layers: bool, in_files: bool, adapters: bool) -> bool:
    return (offloads_layers or in_files) and not adapters


def validation_rows(
    size: StageSize, work: Workload, *, forward_bytes: int, freed_bytes: int = 0
) -> list[tuple[str, int, bool]]:
    """The fields of each `MemoryItem` of validation. `forward_bytes`: the peak of a forward pass of one sequence, which
    on a GPU may use the memory of the training's activations. `freed_bytes`: what else training frees for it."""
    if not work.validates:
        return []
    in_files = work.retention.in_files
    version = 0 if in_files else size.num_parameters * (1 + work.buffers) * 4
    is_view = not (work.on_gpu or in_files)  # a CPU computes in fp32 on the global weights themselves
    if validates_by_layer(offloads_layers=work.offloads_layers, in_files=in_files, adapters=work.adapters):
        value_bytes = work.value_bytes if work.on_gpu else 4
        token_bytes = work.hidden_size * value_bytes
        hidden = pass_tokens(token_bytes) * token_bytes
        block = 0 if is_view else (size.block_values or size.largest_fragment) * value_bytes
        lm_head = hidden + HEAD_SLICE_ROWS * (2 * token_bytes + 3 * 4 * HEAD_TARGETS)
        working = hidden + max(block, lm_head)
        version += LOADER_BYTES if in_files else 0
    else:
        working = 0 if is_view and not work.splits_weights else size.num_parameters * work.gradient_bytes
    if work.validates_concurrently or not work.on_gpu:
        working += forward_bytes
    return [
        ("a version being validated", version, False),
        ("validation", max(0, working - freed_bytes), work.on_gpu),
    ]
