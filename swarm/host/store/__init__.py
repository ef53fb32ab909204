"""The folder of a run. Start with run_store.py. It imports neither torch nor pydantic, so that commands stay fast."""
