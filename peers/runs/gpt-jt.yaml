# GPT-JT's recipe (https://huggingface.co/togethercomputer/GPT-JT-6B-v1), for a swarm: GPT-J-6B goes on for 2.62 billion
# tokens with the UL2 objective on the Pile, then for 0.92 billion on tasks and the Pile. 3.54 billion in all, 27,000
# steps of 64 x 2048 tokens. What the card says is set as it says; what it leaves open has its options beside it.
# What a peer needs for it: swarm plan --run peers/runs/gpt-jt.yaml

name: gpt-jt

model:
  source: EleutherAI/gpt-j-6b  # where the weights are, 24.2 GB in fp32; each peer reads its own fragments
  revision: refs/pr/40  # as safetensors, in one file. mithril-security/gpt-j-6B, refs/pr/1: the same in three
  config:  # as its config.json says, so that a plan needs no download
    model_type: gptj
    n_layer: 28
    n_embd: 4096
    n_head: 16
    rotary_dim: 64
    n_positions: 2048
    vocab_size: 50400  # 50,257 tokens, and 143 rows to spare: UL2's modes and sentinels
    bos_token_id: 50256
    eos_token_id: 50256
    tie_word_embeddings: false
    resid_pdrop: 0.0
    embd_pdrop: 0.0
    attn_pdrop: 0.0

tokenizer: EleutherAI/gpt-j-6b
fragments: 28  # one block each
format: 11
seed: 0

sources:
  pile:
    hub: EleutherAI/the_pile_deduplicated  # parquet. the_pile itself is gone; monology/pile-uncopyrighted is jsonl.zst
    streaming: true
  p3:
    format: p3
    hub: bigscience/P3
    files: ["*/train-*.parquet", "*/train/*.parquet"]  # the layouts of main and of its conversion
    streaming: true
    fill_rows: true  # tasks are drawn uniformly, and a row has many examples of one
    shots: 16  # in validation
    # hub: togethercomputer/RedPajama-Data-Instruct  # P3 without what is in HELM and RAFT, to measure those cleanly
    # files: [data/P3_decontaminated.jsonl.zst]
  ni:
    format: natural-instructions
    hub: Muennighoff/natural-instructions
    streaming: true
    fill_rows: true
    classification_share: 0.3
    shots: 16
    # files: [natural-instructions]  # in place of hub: a clone of allenai/natural-instructions
  cot:
    format: cot
    hub: Open-Orca/FLAN
    files: ["cot_fsopt_data/*", "cot_zsopt_data/*"]
    streaming: true
    fill_rows: true
    # files: [mmlu-cot.json]  # in place of hub: what GPT-JT had, 218 kB of DS3Lab/CocktailSGD, seen some 750 times

phases:
  - tokens: 2_620_000_000
    objective: ul2r  # half prefix-LM and half masked spans, as in Together's code. ul2 has seven denoisers
    mixture: {pile: 1}
  - tokens: 920_000_000
    objective: prefix  # bidirectional over the prompt, as the card says of the model. causal, ul2r: the code allows both
    mixture: {cot: 5, p3: 20, ni: 20, pile: 55}

train:
  sequence_length: 2048
  batch_sequences: 16  # of one peer; GPT-JT had four workers with 16, 64 in all
  learning_rate: 0.00001  # of one peer
  total_tokens: 3_540_000_000
  weight_decay: 0.01  # AdamW's own; not in the card
  clip_norm: 1.0  # not in the card
  # The card names no schedule. These keys suit outer momentum, as in other long runs (docs/settings.md).
  warmup_tokens: 106_200_000
  plateau: 0.74  # the tasks begin at the full rate
  final_learning_rate: 0.0
  betas: [0.8, 0.998]
  vector_rate: 0.25

averaging:
  mode: local
  max_round_s: 7200.0
  # For home connections: one bit per value, and learning rates that follow the number of peers (docs/how-it-works.md).
  # docs/other-jobs.md has the keys for GPT-JT's own averaging.
  tokens_per_round: 3_276_800  # 25 steps of 64 x 2048. Slow connections make rounds longer
  long_run: true
  lookahead: true
  bits: 1
  last_bits: 2
  error_feedback: 1.0
  fine_embeddings: false

# pipeline:
#   activation_bits: 8  # the preferred bits per value between stages; 32 is exact
