from swarm.codec import compress
from swarm.codec.quantise import BLOCK_VALUES


def round_trip(values, num_fine, bits):
    """The bytes to send, and the values that their receiver decodes."""
    data = compress.compress_values(values, num_fine, bits)
    return data, compress.decompress_values(data, values.numel() // BLOCK_VALUES, num_fine, bits)
