"""What the memory of a stage depends on: its size, and the work that it does at the same time."""

import math
from dataclasses import dataclass, field

from swarm.host.hardware.retention import FULL_RETENTION, Retention

FP32_BYTES, BF16_BYTES, EXTRA_BITS_BYTES = 4, 2, 1
VALUES_PER_HIDDEN = 50
"""An upper bound of the values that a block keeps for its backward, for each token and hidden unit. Without dropout:
gpt_neox 18, opt 22, gptj 26, gpt2 28, llama 33, qwen3 49"""
VALUES_PER_SCORE = 3
"""An upper bound of the fp32 values for each head and pair of tokens, if attention is not fused"""
ACTIVATION_MARGIN = 1.05
"""The factor for the memory that real kernels and allocators use beyond a measurement on the meta device"""


@dataclass(frozen=True)
class BlockBytes:
    """Bytes that one block needs for one sequence, without weights and their gradients."""

    kept: int
    """The bytes that are saved from the forward pass until the backward pass"""
    peak: int
    """The most bytes at any time during both passes"""


@dataclass(frozen=True)
class StreamedBytes:
    """The matrices of a frozen base that are streamed from main memory to the GPU."""

    moved: int = 0
    """Their size, which the GPU saves"""
    pinned: int = 0
    """The staging buffers in main memory that they pass through"""
    slots: int = 0
    """The GPU memory that they are copied to"""


@dataclass(frozen=True)
class StageSize:
    """The size of a fragment, or of several consecutive ones."""

    num_parameters: int
    num_blocks: int
    logits: int = 0
    """The logits per token: the vocabulary size if the stage has the LM head, otherwise 0"""
    num_fragments: int = 1
    largest: int = 0
    """The parameters of the largest fragment, or 0 if there is only one fragment"""
    base_bytes: int = 0
    """The bytes of the compact tensors of a frozen base model. With such a base, `num_parameters` counts only the
    adapters"""
    base_values: int = 0
    """The values in the rest of a frozen base model: embedding, norms, biases, head"""
    largest_matrix: int = 0
    """The weights of the frozen base model's largest matrix, which is decoded for each product"""
    largest_tensor: int = 0
    """The values of the largest tensor that is trained"""
    loading_bytes: int = 0
    """The peak main memory for loading one block of a frozen base"""
    tied_bytes: int = 0
    """The part of `base_bytes` for an LM head that shares the embedding's memory if the peer holds the whole model"""
    block_values: int = 0
    """The parameters of the largest block, without the embedding and the LM head"""
    largest_layer: int = 0
    """The trained values of the largest block, with the embedding or the LM head if it is at that end"""
    optimizer_bytes: int = 0
    """The bytes of the tensors that the inner optimizer allocates in the planned mode"""
    summands: tuple[StageSize, ...] = field(default=(), repr=False, compare=False)

    @property
    def fragments(self) -> tuple[StageSize, ...]:
        return self.summands or (self,)

    @property
    def largest_fragment(self) -> int:
        return self.largest or self.num_parameters

    def __add__(self, other: StageSize) -> StageSize:
        return StageSize(
            self.num_parameters + other.num_parameters, self.num_blocks + other.num_blocks,
            self.logits + other.logits, self.num_fragments + other.num_fragments,
            max(self.largest_fragment, other.largest_fragment), self.base_bytes + other.base_bytes,
            self.base_values + other.base_values, max(self.largest_matrix, other.largest_matrix),
            max(self.largest_tensor, other.largest_tensor), max(self.loading_bytes, other.loading_bytes),
            self.tied_bytes + other.tied_bytes, max(self.block_values, other.block_values),
            max(self.largest_layer, other.largest_layer),
            self.optimizer_bytes + other.optimizer_bytes, self.fragments + other.fragments,
        )  # fmt: skip


@dataclass(frozen=True)
class Workload:
    """How much a stage computes at the same time, in which precision, and how it is averaged."""

    hidden_size: int
    num_heads: int
    sequence_length: int
    microbatch_sequences: int = 1
    microbatches_in_flight: int = 1
    """The microbatches, of others and its own, that wait for their backward pass or their verdict. It is 0 for a peer
    with the whole model that computes nothing for others"""
    overflow: int = 0
    """The further microbatches in flight, of which only the inputs are kept (pipeline/graph_store.py)"""
    message_bytes: int = 0
    """The encoded size of a microbatch's activations or of their gradient, whichever is larger"""
    microbatches_per_step: int = 4
    """The number of microbatches in an inner step"""
    batch_sequences: int = 0
    """The sequences in an inner step of a peer with the whole model, or 0 if it holds a part"""
    averaging_bits: int = 4
    """The bits per value in averaging. Below 32, error feedback is used"""
    buffers: int = 1
    """The number of state vectors of the outer optimizer"""
    is_sync: bool = False
    """Whether gradients are averaged instead of weights, so that there is no inner optimizer"""
    optimizer_bits: int = 32
    """The bits of the inner optimizer's moments: 32, 8 with bitsandbytes, or 0"""
    muon_values: int = 0
    """The size of the largest matrix, or stack of small ones, that Muon works on, or 0 if there is none"""
    torch_optimizer: str = ""
    """The name of the inner optimizer, if it is of torch's kind"""
    uses_bf16: bool = False
    """Whether gradients and activations are bfloat16, and weights are bfloat16 with 8 extra bits"""
    retention: Retention = FULL_RETENTION
    on_gpu: bool = False
    recompute: bool = False
    """Whether each block's forward pass is recomputed in the backward pass"""
    forward_sequences: int = 0
    """The sequences in one forward pass. With 0, that is all of a microbatch, or of the batch of a whole model"""
    masked: bool = False
    """Whether rows hold several texts, so that each row has its own attention mask"""
    mask_keys: int = 0
    """The most values for each token in the masks of a long row, or 0 if the masks are square"""
    spare_values: int = 0
    """The parameters of the largest fragment that this peer may keep a spare copy of, or 0 if it keeps none"""
    autocast: bool = False
    """Whether autocast is on, so that each graph keeps a 16-bit copy of the weights"""
    keeps_parts: bool = False
    """Whether the graphs of all slices of a microbatch are kept"""
    loss_tokens: int = 0
    """The tokens that have logits at the same time. With 0, all tokens of a forward pass do"""
    chunk_targets: int = 0
    """With `loss_tokens`, a larger number of such tokens, for the cross-entropy only"""
    uses_fp16: bool = False
    keeps_heap: bool = False
    """Whether the allocator keeps freed memory instead of returning it to the system"""
    lm_head_slice: int = 0
    """With `loss_tokens`, the rows of a frozen head that have logits at the same time in training. With 0, all rows
    do"""
    block: BlockBytes | None = None
    """The measured memory of one block. With None, an upper bound is used"""
    adapters: bool = False
    """Whether only adapters are trained. They and their gradients are fp32, even with `uses_bf16`"""
    validates: bool = False
    """Whether the global weights are validated: between two microbatches on a GPU, otherwise concurrently"""
    validates_concurrently: bool = False
    """Whether a validation may also run during a step on a GPU, or during a step with offloading"""
    cache_values: int = 0
    """The values in the key-value cache of the answers to one prompt, or 0 if nothing is sampled"""
    panel_bytes: int = 0
    """The bytes of a second copy of the frozen base, with which a CPU computes faster"""
    streamed: StreamedBytes = StreamedBytes()
    offloads_layers: bool = False
    """Whether the trained layers are offloaded. `MemoryMode` describes this field and the next two"""
    widens_weights: bool = False
    offloads_inputs: bool = False
    step_sequences: int = 0
    """The number of sequences in a step with offloading"""
    has_stages: bool = True
    """Whether the run's layers can be computed one by one"""
    copies_fragments: bool = False
    """Whether an offloaded fragment is copied before it computes, which a CPU need not do"""
    is_alone: bool = False
    """Whether the peer is alone on a CPU, with large fragments. Their rounds then run one by one, between two steps"""

    @property
    def cache_bytes(self) -> int:
        return self.cache_values * self.value_bytes

    @property
    def value_bytes(self) -> int:
        """Bytes of a value of a hidden state."""
        return BF16_BYTES if self.uses_bf16 else FP32_BYTES

    @property
    def splits_weights(self) -> bool:
        """Whether trained weights are stored in bfloat16 with 8 further bits."""
        return self.widens_weights or (self.uses_bf16 and not self.adapters)

    @property
    def weight_bytes(self) -> int:
        return BF16_BYTES + EXTRA_BITS_BYTES if self.splits_weights else FP32_BYTES

    @property
    def gradient_bytes(self) -> int:
        """Bytes of a value of the gradient of one pass."""
        return BF16_BYTES if self.uses_bf16 and not self.adapters else FP32_BYTES

    @property
    def sums_passes(self) -> bool:
        """Whether a gradient is the sum of several passes."""
        if self.offloads_layers and self.microbatches_in_flight:
            return True
        return 0 < self.forward_sequences < (self.batch_sequences or self.microbatch_sequences)

    @property
    def sum_bytes(self) -> int:
        return FP32_BYTES if self.sums_passes else self.gradient_bytes

    def state_bytes(self, size: StageSize) -> int:
        """The sum of `HeldFragment.state()`."""
        return size.num_parameters * self.weight_bytes + size.optimizer_bytes

    @property
    def block_bytes(self) -> BlockBytes:
        if self.block is not None:
            return BlockBytes(*(math.ceil(ACTIVATION_MARGIN * size) for size in (self.block.kept, self.block.peak)))
        scores = VALUES_PER_SCORE * self.num_heads * self.sequence_length * FP32_BYTES
        bound = self.sequence_length * (VALUES_PER_HIDDEN * self.hidden_size * self.value_bytes + scores)
        return BlockBytes(bound, bound)
