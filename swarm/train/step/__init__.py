"""The training step, and the fragments that it visits.

training_step.py visits the spans of spans.py, and updates each fragment (held_fragment.py) whose gradient is complete.
pipeline/span.py has the two passes through a span, and train/updates.py the update at the swarm's learning rate.

A stage is a span whose neighbors are on other peers. The network decides the order of its passes, so
pipeline/compute.py calls them, and train/stage_steps.py calls the update.
"""
