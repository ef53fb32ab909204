# What `scripts/bench.py yardstick` tries, by name. Only `ratio` is needed; the keys are those of `Idea` in
# yardstick_trial.py. Ratios are over what is meant, since staggered first rounds and embeddings cost more bytes than
# are planned. The table has the ratio that was reached.

random-4: &random
  ratio: 168
  rate: 0.3
  train: &train {betas: [0.5, 0.998], final_learning_rate: 0.3}
  averaging: &whitened {bits: 1, error_feedback: 0.5, whiten: true, outer_learning_rate: 1.8}
random-8: {<<: *random, peers: 8}
random-4-long: {<<: *random, length: 4}

# with few rounds there is less outer momentum, so both learning rates are higher
trained-4: &trained
  ratio: 1220
  trained: true
  rate: 0.5
  train: *train
  averaging: &few {<<: *whitened, outer_learning_rate: 2.5}

# without whitening
random-4-plain: &plain {ratio: 163, rate: 0.6, train: {betas: [0.5, 0.998]}, averaging: {bits: 1, error_feedback: 0.5}}
random-4-untuned: {ratio: 160, train: {betas: [0.9, 0.95]}, averaging: {bits: 2}}
trained-4-plain: &trained-plain {ratio: 1220, trained: true, averaging: {bits: 1}}
trained-8-plain: {<<: *trained-plain, peers: 8}
trained-16-plain: {<<: *trained-plain, peers: 16}
trained-4-2000-plain: {<<: *trained-plain, ratio: 2900}
trained-4-untuned: {<<: *trained-plain, train: {betas: [0.9, 0.95]}}

# for --size 10M --steps 600
short-4: {<<: *random, rate: 0.5, averaging: *few}
short-4-plain: {<<: *plain, ratio: 178, rate: 1.0}
short-8: &rare
  ratio: 150
  peers: 8
  rate: 0.4
  train: &drawn {<<: *train, embedding_epsilon: 1, embedding_rate: 4}
  averaging: &thin {<<: *whitened, last_bits: 1, fine_embeddings: false, outer_learning_rate: 3, outer_momentum: 0.7}
short-8-long: {<<: *rare, length: 4, rate: 0.3, train: {<<: *drawn, final_learning_rate: 0.05, weight_decay: 0}}
short-8-long-unchanged: {<<: *rare, length: 4}
short-4-500:
  <<: *rare
  ratio: 490
  peers: 4
  rate: 0.6
  averaging: &twenty {<<: *thin, outer_learning_rate: 2.5, outer_momentum: 0.5}
short-trained-4:
  <<: *trained
  ratio: 1020
  rate: 1.1
  train: {<<: *drawn, weight_decay: 0}
  averaging: {<<: *thin, outer_learning_rate: 3.2, outer_momentum: 0.4}

# for --model. Without weight decay, embeddings of unseen tokens cost no bytes, so the ratio is far over the plan
tune-4: &tune
  <<: *trained
  ratio: 460
  train: {<<: *train, weight_decay: 0, embedding_epsilon: 2, embedding_rate: 2}
  averaging: *twenty
tune-8: {<<: *tune, peers: 8, averaging: {<<: *twenty, outer_learning_rate: 3.5}}
tune-16: {<<: *tune, peers: 16, averaging: {<<: *twenty, outer_learning_rate: 4.5}}
tune-4-2000:
  <<: *trained
  ratio: 900
  rate: 0.6
  train: {<<: *train, weight_decay: 0}
  averaging: {<<: *few, last_bits: 1}
adapters-plain: &adapters {ratio: 46, trained: true, lora: true}
adapters-1-bit-plain: {<<: *adapters, averaging: {bits: 1, outer_momentum: 0.5}}
chosen: {<<: *trained, ratio: 46, averaging: {whiten: true, outer_learning_rate: 2.5}}
chosen-rare:
  <<: *trained
  ratio: 46
  train: {<<: *train, embedding_epsilon: 2, embedding_rate: 2}
  averaging: {whiten: true, outer_learning_rate: 2.5}
chosen-plain: {ratio: 46, trained: true, rate: 0.5}

# whether the one process has its best learning rate
alone-slower: {ratio: 1, peers: 1, rate: 0.5}
alone-faster: {ratio: 1, peers: 1, rate: 1.4, train: {final_learning_rate: 0.3}}
