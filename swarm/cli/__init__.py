"""The commands of `swarm`, one module each; `commands.py` lists them."""
