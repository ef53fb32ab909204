"""The installed libraries: how to add one, and how to import it safely."""
