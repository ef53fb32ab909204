"""Groups that outlive a run: how an owner tells its members about the current one."""
