# What the demo swarm trains: a byte-level GPT-J of 1.07 M parameters, on the text of Python's own standard library.
# Nothing is downloaded. Three peers end at 1.38 nats/byte on held-out text (5.6 at the start); one CPU thread trains
# 5,000 tokens/s. Every peer of a run agrees on every byte of its config: change anything here and it is another run,
# with another run_id.

name: demo  # a-z, 0-9 and "-"; run_id is this name and a hash of everything below

model:
  config:  # as in a Hugging Face config.json; the weights are drawn from `seed`
    model_type: gptj
    n_layer: 4  # blocks
    n_embd: 144  # width of the hidden states
    n_head: 4  # attention heads of 36 values each
    rotary_dim: 16  # values of each head that carry the position
    n_positions: 256  # longest sequence, tokens
    vocab_size: 257  # 256 bytes and the end of a document
    bos_token_id: 256
    eos_token_id: 256
    resid_pdrop: 0.0  # no dropout: a million tokens are less than one pass over the text
    embd_pdrop: 0.0
    attn_pdrop: 0.0

tokenizer: bytes  # a token is a byte, so nats a token are nats a byte
fragments: 4  # the model is averaged in this many parts, one block each
format: 11
seed: 0  # of the first weights and of the order of the data

data:
  stdlib: true  # the running Python's .py files and documentation, about 10 MB
  held_out_percent: 4.0  # of the documents, chosen by the hash of their names; never trained on

train:
  sequence_length: 128  # tokens
  batch_sequences: 4  # sequences in one inner step of one peer: 512 tokens
  optimizer: muon  # for the matrices of blocks. With adamw, and 0.003, the run ends at 1.73 in nine tenths of the time
  learning_rate: 0.008  # peak. 0.003 ends at 1.48, 0.005 at 1.42, 0.012 at 1.40
  final_learning_rate: 0.1  # fraction of the peak at the end of the cosine
  warmup_tokens: 30_000  # swarm tokens over which the learning rate rises from 0
  total_tokens: 1_000_000  # swarm tokens at which the schedule ends
  betas: [0.9, 0.95]  # of AdamW, which trains embeddings, norms and biases
  weight_decay: 0.1
  clip_norm: 1.0  # largest norm of a fragment's gradient

averaging:
  mode: local  # many inner steps between two rounds; a round averages what they changed
  tokens_per_round: 32_000  # swarm tokens for a fragment between two of its rounds: 62 inner steps in all
  max_round_s: 60.0  # seconds after which a round opens even with fewer tokens
  bits: 4  # a value on the wire, more for norms, biases and embeddings; 2 halves the traffic, 1 again, for thin links
  # outer_learning_rate: 1.0  # of the outer step, and its Nesterov momentum. Left out, they follow from the number of
  # outer_momentum: 0.7  #       rounds. Symptom of too much: a loss that swings with the rounds
  # first_round_tokens: 8_000  # with rounds of 100,000 and more: short ones first, for a model that knows nothing moves
  # ramp_tokens: 250_000  # far between two averages; they grow over so many tokens. Symptom: a loss that lags from the
  #                         start. Not here: 32,000 from the first round on cost nothing. Not for a run that goes on from
  #                         trained weights (model.source)
  # warm_steps: 40  # inner steps until a newcomer weighs in full: its AdamW knows no moments yet. Symptom: a loss that
  #                   jumps when somebody joins
  # momentum_restart: 0.5  # share of the swarm's weight that comes or goes at once, beyond which outer momentum starts
  #                          again; 1: never. Symptom: a loss that jumps when many join or leave

# pipeline:  # between peers that hold parts of the model
#   activation_bits: 8  # the preferred bits per value between stages; 32 is exact
