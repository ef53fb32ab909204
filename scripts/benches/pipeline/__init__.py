"""The forecast of a pipeline, beside real stages."""
