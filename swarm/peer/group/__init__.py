"""Standing groups: the owner announces each run, and members follow."""
