# The recipe of gpt-jt.yaml at 2.1 M parameters, on small tasks with a right answer: what a swarm learns of it in some
# minutes on a CPU.
# First make its data, in a copy of the repository: python scripts/make_small_data.py
# Every peer reads the files below the folder that it is started in, and needs its own copy of them. Whoever joins adds
# --data data/gpt-jt-small

name: gpt-jt-small

model:
  config:
    model_type: gptj
    n_layer: 4
    n_embd: 192
    n_head: 4
    rotary_dim: 16
    n_positions: 128
    vocab_size: 832  # of the tokenizer's rows at most 768 are used, and UL2's modes and sentinels have the others
    bos_token_id: 0
    eos_token_id: 0
    resid_pdrop: 0.0
    embd_pdrop: 0.0
    attn_pdrop: 0.0

tokenizer: data/gpt-jt-small/tokenizer  # a token is a word of the tasks, or less of any other text
fragments: 4
format: 11
seed: 0

sources:
  pile:
    files: [data/gpt-jt-small/pile/*.jsonl.zst]
  p3:
    format: p3
    files: [data/gpt-jt-small/p3/*.jsonl]
    shots: 0  # the more shown, the fewer asked: only the last answer of a prompt is learnt
    held_out_percent: 20.0
  ni:
    format: natural-instructions
    files: [data/gpt-jt-small/natural-instructions]
    shots: 0
    held_out_percent: 20.0
  cot:
    format: cot
    files: [data/gpt-jt-small/cot/*]
    shots: 0
    held_out_percent: 20.0

phases:
  - tokens: 120_000
    objective: ul2
    mixture: {pile: 1}
  - objective: prefix  # causal is the ablation
    mixture: {cot: 15, p3: 40, ni: 35, pile: 10}  # more of the tasks than GPT-JT had: this run is short

train:
  sequence_length: 128
  batch_sequences: 4
  learning_rate: 0.003
  final_learning_rate: 0.1
  warmup_tokens: 20_000
  total_tokens: 1_200_000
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
