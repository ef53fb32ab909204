"""A stand-in GPU for the CPU or CUDA build of torch: `cuda:0`, `xpu:0` or `mps:0`, with real values in main memory.

It uses torch's own dispatcher, autocast rules and backward thread, and the CPU's kernels. It rejects operands on two
devices, counts launches, host waits and bytes, runs out of memory, and as `mps` enforces Metal's rule of one thread.
It cannot show speed, races between streams, fragmentation, or faults of real kernels.

    python -m swarm.testing.gpu --memory 4GB swarm peer --new-swarm

`launch.py` makes the environment in which every Python process has the device, and `meter.py` has the counters.
"""
