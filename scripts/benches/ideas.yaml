# What `scripts/bench.py yardstick` tries, by name. Only `ratio` is needed; the keys are those of `Idea` in
# yardstick_trial.py. Ratios are over what is meant, since staggered first rounds and embeddings cost more bytes than
# are planned. The table has the ratio that was reached.

random-4: &random
  ratio: 163
  rate: 0.6
  train: {betas: [0.5, 0.998]}
  averaging: {bits: 1, error_feedback: 0.5}
random-8: {<<: *random, peers: 8}
random-4-long: {<<: *random, length: 4}
random-4-500: {<<: *random, ratio: 570}
random-4-untuned: {ratio: 160, train: {betas: [0.9, 0.95]}, averaging: {bits: 2}}

trained-4: &trained
  ratio: 1220
  trained: true
  averaging: {bits: 1}
trained-8: {<<: *trained, peers: 8}
trained-16: {<<: *trained, peers: 16}
trained-4-2000: {<<: *trained, ratio: 2900}
trained-4-untuned: {<<: *trained, train: {betas: [0.9, 0.95]}}

# for --steps 600: with half the rounds there is less outer momentum, so the peers need more of the learning rate
random-4-short: {<<: *random, ratio: 178, rate: 1.0}
trained-4-short: {<<: *trained, ratio: 1400}

# whether the one process has its best learning rate
alone-slower: {ratio: 1, peers: 1, rate: 0.4}
alone-faster: {ratio: 1, peers: 1, rate: 2}
