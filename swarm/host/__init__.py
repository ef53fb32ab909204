"""This machine: its hardware, files, processes and libraries, and its access to the hub."""
