"""Complete runs beside one process, and the time from a fresh clone to a model."""
