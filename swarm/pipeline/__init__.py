"""Pipeline parallelism: how microbatches pass through the stages of several peers."""
