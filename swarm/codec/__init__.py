"""How tensors travel between peers: quantized in blocks of 256 values (`quantise.py`, with the bit packing of
`packing.py`), and the values of an averaging round compressed with zstandard on top (`compress.py`). Read them in this
order. `transfer.py` takes them to and from a GPU."""
