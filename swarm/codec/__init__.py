"""How tensors travel between peers: quantized in blocks of 256 values (`quantise.py`, with the bit packing of
`packing.py`), and the values of an averaging round compressed with zstandard on top (`compress.py`). Read them in this
order. `transfer.py` takes them to and from a GPU.

Rounds compress through the interface of round_codec.py. reference.py has the arithmetic in torch, and kernels.py has
the same in numba, with equal bits. Encoding may differ between machines, but decoding must not (I1).
"""
