"""The home folder and its runs. Start with run_store.py. It imports no torch, so that commands stay fast."""
