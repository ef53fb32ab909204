# The demo (demo.yaml) with AdamW and inner steps of 1,024 tokens, for measurements. The reasons of all else are there.
# One CPU thread trains 8,500 tokens/s; one process ends at 1.57 nats/byte on held-out text after 1 M tokens.

name: bench

model:
  config:
    model_type: gptj
    n_layer: 4
    n_embd: 144
    n_head: 4
    rotary_dim: 16
    n_positions: 256
    vocab_size: 257
    bos_token_id: 256
    eos_token_id: 256
    resid_pdrop: 0.0
    embd_pdrop: 0.0
    attn_pdrop: 0.0

tokenizer: bytes
fragments: 4
format: 11
seed: 0

data:
  stdlib: true
  held_out_percent: 4.0

train:
  sequence_length: 128
  batch_sequences: 8
  learning_rate: 0.003
  final_learning_rate: 0.1
  warmup_tokens: 30_000
  total_tokens: 1_000_000
  betas: [0.9, 0.95]
  weight_decay: 0.1
  clip_norm: 1.0

averaging:
  mode: local
  tokens_per_round: 32_000
  max_round_s: 60.0
  bits: 4
  outer_learning_rate: 0.7
  outer_momentum: 0.5
