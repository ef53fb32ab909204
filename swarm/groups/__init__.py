"""Groups that outlive a run: the owner announces each run, and the members follow."""
