"""The version of this program. It is not in `__init__.py`, which Python skips when it is started next to a checkout
called swarm."""

VERSION = "0.10.0"
