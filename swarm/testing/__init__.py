"""Tools for tests, which the product does not import: simulated swarms, faults and a stand-in GPU."""
