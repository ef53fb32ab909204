"""Pipeline parallelism: how microbatches pass through the stages of several peers.

A peer with fragment 0 reads the text (origin.py), and may cut a step into pieces (pieces.py). Each stage runs its
forward pass, sends the activations to the fastest next holder (routing.py), and runs its backward pass when the
gradient returns (microbatch_handler.py). Between the two, the microbatch waits in graph_store.py.

If the origin runs a step ahead, a stage uses each gradient right after its backward pass, and only the tokens wait for
the origin's verdict. Otherwise, a stage takes its optimizer step when no piece is in flight.
"""
